"""What a rank costs in jobs of several sizes: `python -m launch.benchmarks.scale [PART]...`, on Linux.

Ranks are forked processes on a ring, linked by gloo, or by TCP with `survive`. The parts are `ranks` (of a wrapped
loop), `experiment`, `virtual` and `memory`. docs/results/overhead.md has a summary.
"""

import json
import os
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Any

import networkx as nx
import torch

import decentral
from decentral.config import Transport
from decentral.experiment.launching.train import train_experiment
from decentral.experiment.report.console import print_table
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.launch.launchers.detection import STARTED_BY, SUPERVISED_SCRIPT
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.places import announce_start
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.cluster import Cluster, Scenario, SimulatedEdge
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.runtime.survival.protocol.notices import count_notices as count_proposals
from tests.runtime.transport.media.slow_death import count_sent_bytes, list_connections

QUIET_S, STEPS, ROUNDS, VIRTUAL_S = 4.0, 20, 100_000, 20.0
Figures = dict[str, float]
EXPERIMENT = """
{data: digits, model: {name: mlp, hidden: [8]}, optimizer: {lr: 0.1}, batch_size: 8, algorithm: dsgd, topology: ring,
 rounds: 40, evaluate_every: 20, checkpoint: {every: 10}}
"""


def list_sent_bytes() -> Iterator[int]:
    """Yield what this process has sent over each of its TCP connections."""
    for connection in list_connections():
        with connection:
            yield count_sent_bytes(connection)


def build_loop(survive: bool) -> tuple[Any, Callable[[int], None]]:
    """Return a wrapped model, and a function that takes some steps."""
    decentral.init({"name": "gloo", "survive": survive, "patience_s": 20, "timeout_s": 120})
    model = torch.nn.Linear(10, 1)
    model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.01), topology="ring")
    model(torch.full([10], float(decentral.rank()))).sum().backward()

    def train(steps: int) -> None:
        for _ in range(steps):
            optimizer.step()

    return model, train


def measure_costs(survive: bool) -> Figures:
    inherited = len(os.listdir("/proc/self/fd"))
    model, train = build_loop(survive)
    for _ in range(2):  # whatever connects at its first use has done so
        train(STEPS)
        with decentral.evaluate_averaged(model):
            pass
    before, began = sum(list_sent_bytes()), monotonic()
    sleep(QUIET_S)
    quiet = (sum(list_sent_bytes()) - before) / (monotonic() - began)
    figures = {"connections": len([*list_sent_bytes()]), "files": len(os.listdir("/proc/self/fd")) - inherited}
    figures |= {"threads": threading.active_count(), "bytes/s": round(quiet)}
    train(STEPS)
    return figures


def measure_experiment(survive: bool, folder: Path) -> Figures:
    """Train with evaluations and checkpoints, and return the most that the rank has at any time."""
    inherited, most = len(os.listdir("/proc/self/fd")), Counter[str]()

    def watch() -> None:
        nonlocal most
        while True:
            files, threads = len(os.listdir("/proc/self/fd")) - inherited, threading.active_count() - 1
            most |= {"connections": len([*list_sent_bytes()]), "files": files, "threads": threads}
            sleep(0.2)

    threading.Thread(target=watch, daemon=True).start()
    os.environ |= {STARTED_BY: str(os.getppid())} if survive else {}
    transport = {"name": "gloo", "timeout_s": 240, "connect_timeout_s": 240}
    transport |= {"survive": True, "patience_s": 60} if survive else {}
    settings = [f"nodes={os.environ['WORLD_SIZE']}", f"transport={json.dumps(transport)}"]
    train_experiment(folder / "ring.yaml", settings, out=folder / "run")
    return {key: most[key] for key in ("connections", "files", "threads")}


def measure_memory(survive: bool, rounds: int = ROUNDS) -> Figures:
    _, train = build_loop(survive)
    figures: Figures = {}
    for tenth in range(1, 11):
        train(rounds // 10)
        figures[str(tenth * rounds // 10)] = int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / 1e6
    return figures


def run_ranks(count: int, measure: Callable[[bool], Figures], survive: bool) -> list[Figures]:
    """Return the figures of each rank of a job that is started by hand, or that survives under a supervisor."""
    os.environ["DECENTRAL_SECRET"] = "of the benchmark"
    with socket.create_server((LOOPBACK, 0)) as free:
        by_hand = {"WORLD_SIZE": str(count), "MASTER_ADDR": LOOPBACK, "MASTER_PORT": str(free.getsockname()[1])}
    context = get_context("fork")
    results = context.SimpleQueue()

    def run(rank: int, variables: dict[str, str]) -> None:
        os.environ.update(variables, RANK=str(rank), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        results.put(json.dumps([rank, measure(survive)]))
        decentral.shutdown()

    with closing(JobStore.keep("", 120)) as job:
        announce_start(job.store, range(count))
        variables = job.build_environment(0, count) | {SUPERVISED_SCRIPT: "1"} if survive else by_hand
        ranks = [context.Process(target=run, args=(rank, variables)) for rank in range(count)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    assert [process.exitcode for process in ranks] == [0] * count
    return [figures for _, figures in sorted(json.loads(results.get()) for _ in ranks)]


def count_notices(nodes: int) -> Figures:
    """Return the most notices of each kind that a node of a simulated ring sends, while one node dies."""
    graph, sent = nx.cycle_graph(nodes), Counter[tuple[str, int]]()

    class CountingCluster(Cluster):
        def schedule_notice(self, edge: SimulatedEdge) -> None:
            sent[type(edge.unread[-1]).__name__, edge.neighbor] += 1
            super().schedule_notice(edge)

    def notice_losses(node: int) -> None:
        for neighbor in graph[node]:
            cluster.notice(node, neighbor)

    time = VirtualTime([1.0] * nodes, lambda *_: SimulatedLink(0.01))
    cluster = CountingCluster(Scenario([[*graph[i]] for i in graph], Transport()), time, notice_losses, lambda _: None)
    cluster.queue.schedule(1.0, Phase.ARRIVE, 0, lambda at_s: cluster.crash(0, at_s))
    cluster.queue.schedule(VIRTUAL_S, Phase.ARRIVE, 1, lambda _: None)
    while (event := cluster.pop_event()) is not None and event.at_s < VIRTUAL_S:
        event.action(event.at_s)
    return {kind: max(count for (each, _), count in sent.items() if each == kind) for kind, _ in sent}


def main(parts: Sequence[str]) -> None:
    torch.optim.SGD([torch.zeros(1)], 0.1)  # so that the ranks inherit what these load
    warm_up(torch.float32)
    import_module("decentral.integrations.loop.session")
    for part in (part for part in ("ranks", "experiment") if part in parts):
        rows = []
        for survive, count in ((survive, count) for survive in (True, False) for count in (8, 24, 48)):
            with TemporaryDirectory() as folder:
                Path(folder, "ring.yaml").write_text(EXPERIMENT)
                Path(folder, "run").mkdir()
                measure = measure_costs if part == "ranks" else partial(measure_experiment, folder=Path(folder))
                first, *others = run_ranks(count, measure, survive)
            cells = (
                f"{first[key]:.0f}, {median(each[key] for each in others):.0f}, {max(each[key] for each in others):.0f}"
                for key in first
            )
            rows.append((str(survive), str(count), *cells))
        print_table(("survive", "ranks", *(f"{key}: rank 0, median, max" for key in first)), rows)
    if "virtual" in parts:
        counts = {
            nodes: count_notices(nodes) | {"Proposal, per link": count_proposals(nx.cycle_graph(nodes))}
            for nodes in (8, 48, 1000)
        }
        print_table(("nodes", *counts[8]), [(str(nodes), *map(str, each.values())) for nodes, each in counts.items()])
    if "memory" in parts:
        first, _ = run_ranks(2, measure_memory, survive=True)
        print_table(("rounds", "resident MB"), [(rounds, f"{size:.2f}") for rounds, size in first.items()])


if __name__ == "__main__":
    main(sys.argv[1:] or ("ranks", "experiment", "virtual", "memory"))
