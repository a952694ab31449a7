"""Emulated links, plans and bits in the lab: `python -m launch.benchmarks.networks [PART]...`, as root.

`paced` compares emulated links with the lab's, `plans` times the planner, and `drop` lowers the bandwidth during a run.
"""

import json
import subprocess
import sys
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, sleep

import torch

import decentral
from decentral.config import Transport
from decentral.experiment.report.console import print_table
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from decentral.runtime.planning.stream_plans import agree_on_plan
from decentral.topology.auto.planner import arrange_groups
from decentral.topology.auto.request import Request
from tests.topology.probes import probe_sites

LAB = Path(__file__).parents[2] / "launch" / "netlab"
EXPERIMENT = """
{nodes: 4, rounds: 16, evaluate_every: 16, seeds: [0], diagnostics: [], least_gradient_s: 0.1, data: digits,
 model: {name: mlp, hidden: [300, 300]}, optimizer: {lr: 0.05}, topology: ring, algorithm: dsgd,
 compare: [{algorithm: {name: streaming, outer_momentum: auto}, topology: complete}], baselines: [{algorithm: ddp}]}
"""
NETWORKS = (
    {"rates": "20mbit"},
    {"rates": "20mbit", "latencies": "10ms"},
    {"rates": "[10mbit, 50mbit, 50mbit, 50mbit]"},
)


def run_methods(options: Sequence[str]) -> dict[str, tuple[float, float]]:
    """Return the seconds and the bytes of a node, by method."""
    with TemporaryDirectory() as folder:
        Path(folder, "paced.yaml").write_text(EXPERIMENT)
        command = [sys.executable, "-m", "decentral", "speedup", f"{folder}/paced.yaml", "--out", f"{folder}/run"]
        done = subprocess.run([*command, "--json", *options], capture_output=True, check=True)
        runs = {each["name"]: each["per_seed"][0]["folder"] for each in json.loads(done.stdout)["methods"]}
        last = {name: decentral.RunResult(Path(folder, "run", run)).evaluations[-1] for name, run in runs.items()}
    return {name: (row.seconds, row.bytes_per_node) for name, row in last.items()}


def compare_with_lab() -> None:
    rows = []
    for network in NETWORKS:
        options = {"--rate": network["rates"], "--latency": network.get("latencies")}
        lab = run_methods(["--netlab", "4", *(word for pair in options.items() if pair[1] for word in pair)])
        paced = run_methods(["--emulate", json.dumps(network).replace('"', "")])
        for name, real in lab.items():
            cells = (f"{real[i] / unit:.2f}, {paced[name][i] / unit:.2f}" for i, unit in enumerate((1, 1e6)))
            rows.append((", ".join(network.values()), name, *cells, f"{paced[name][0] / real[0]:.2f}"))
    print_table(("network", "method", "seconds: lab, emulated", "MB", "ratio of seconds"), rows)


def plan_as_rank() -> None:
    launched = detect_launcher()
    assert launched is not None
    world = World.join(launched, Transport(), launched.size, 0)
    began = perf_counter()
    agree_on_plan(world, "plan", Request(world.size, None, None, None))
    if world.rank == 0:
        sys.stdout.write(f"{world.size} hosts are probed and planned in {perf_counter() - began:.1f} s\n")
    world.broadcast_first_text("end", "")


def time_plans() -> None:
    rates = [["400mbit" if i == j else "-" if i // 4 == j // 4 else "20mbit" for j in range(8)] for i in range(8)]
    rates[7][7] = "2mbit"
    start_hosts("probing rank", "--hosts", "8", "--rate", json.dumps(rates), "--latency", "10ms")
    links, began = probe_sites(1000, 8), perf_counter()
    lines = arrange_groups(links).describe()
    sys.stdout.write("\n".join([*lines, f"1,000 nodes are planned in {perf_counter() - began:.1f} s\n"]))


def train_through_drop() -> None:
    """As a rank, train with steps of 0.1 s while its line goes from 100 to 5 Mbit/s, and back."""
    decentral.init()
    model = torch.nn.Linear(1000, 1000)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    algorithm = {"name": "streaming", "outer_momentum": "auto"}
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="auto")
    rows = []
    for rate in ("100mbit", "100mbit", "5mbit", "100mbit"):  # the first warms up
        shaper = ["tbf", "rate", rate, "burst", "75kb", "latency", "50ms"]
        subprocess.run(["tc", "qdisc", "replace", "dev", "eth0", "root", *shaper], check=True)
        began, seen = perf_counter(), []
        for _ in range(100):
            due = perf_counter() + 0.1
            optimizer.zero_grad()
            model(torch.randn(8, 1000)).square().mean().backward()
            sleep(max(due - perf_counter(), 0))
            optimizer.step()
            seen.append(decentral.stats(optimizer))
        bits = " ".join(f"{bits} x{len([*run])}" for bits, run in groupby(each["bits"] for each in seen))
        last = (f"{seen[-1][key]:.6g}" for key in ("fragment", "window"))
        rows.append((rate, f"{100 / (perf_counter() - began):.2f}", bits, *last, f"{seen[-1]['pass_s']:.2f}"))
    with decentral.evaluate_averaged(model):
        if decentral.rank() == 0:
            print_table(("uplink", "steps/s", "bits x steps", "fragment", "window", "seconds per sync"), rows[1:])


def start_hosts(part: str, *options: str) -> None:
    rank = [sys.executable, "-m", "launch.benchmarks.networks", part]
    subprocess.run([sys.executable, str(LAB), "run", *options, "--", *rank], check=True)


PARTS = {
    "paced": compare_with_lab,
    "plans": time_plans,
    "drop": lambda: start_hosts("dropping rank", "--hosts", "2", "--rate", "100mbit", "--burst", "6ms"),
    "probing rank": plan_as_rank,
    "dropping rank": train_through_drop,
}

if __name__ == "__main__":
    for part in sys.argv[1:] or ("paced", "plans", "drop"):
        PARTS[part]()
