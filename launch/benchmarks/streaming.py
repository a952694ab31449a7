"""`streaming` on real links: `python -m launch.benchmarks.streaming [steps] [costs]`, as root on an idle machine.

`steps` times padded loops of `streaming` and its baselines, interleaved, on three kinds of links. `costs` measures CPU
time and memory in loops without padding. Throughput is relative to no communication. For streams, only averaged
elements count toward a link's utilization.
"""

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from decentral.config.shipped import find_shipped_folder
from decentral.experiment.report.console import print_table, stdout
from launch.benchmarks.streaming_rank import BARE_TCP, Loop

PERIOD, LARGE = 20, 10_000_000
BURST_MS = 6
"""Lets whole segments of 64 kB pass at 100 Mbit/s, as a network card does; split, they cost more than the training."""
OTHER_OPTIONS = ("fragment", 1 << 16), ("fragment", 1 << 19), ("budget", 0.03), ("budget", 1)
Counts = list[dict[str, float]]
"""What `streaming_rank.measure` has returned, by rank."""


class Network(NamedTuple):
    """The link of each host, and the model and the options of the streams that are measured on it."""

    mbit_s: int
    latency_ms: int
    parameters: int
    options: dict[int, dict[str, int]]  # by the number of ranks
    sleep_s: float = 0.25


NETWORKS = (
    Network(100, 0, 4_000_000, {}),
    Network(10, 0, 1_000_000, {}),
    Network(100, 100, 4_000_000, {2: {"window": 8}, 4: {"window": 12, "fragment": 62_592}}),
    Network(100, 0, 4_000_000, {}, sleep_s=0.1),
)
BLOCKING = {
    f"diloco, every {PERIOD}": ({"name": "diloco", "every": PERIOD}, PERIOD),
    "DDP": ({"name": "ddp"}, 1),
}


def run_in_lab(ranks: int, mbit_s: int, latency_ms: int, loops: Sequence[Loop]) -> dict[str, list[Counts]]:
    """Run loops one after the other in one lab, at a rate of 0 unshaped; return the repetitions of each, by name."""
    links = [f"--rate={mbit_s}mbit", f"--burst={BURST_MS}ms"] if mbit_s else []
    if latency_ms:
        links.append(f"--latency={latency_ms}ms")
    lab = [sys.executable, str(find_shipped_folder("launch") / "netlab"), "run", "--hosts", str(ranks), *links]
    rank = ["--env", "OMP_NUM_THREADS=1", "--end-together", "--", sys.executable, "-m", f"{__package__}.streaming_rank"]
    with TemporaryDirectory() as folder:
        Path(folder, "loops.json").write_text(json.dumps(loops))
        subprocess.run([*lab, *rank, folder], check=True)
        by_rank = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(ranks)]
    found: dict[str, list[Counts]] = {}
    for loop, *counts in zip(loops, *by_rank, strict=True):
        found.setdefault(loop.name, []).append(counts)
    return found


def compute_ratios(repetitions: list[Counts], key: str, per: str = "seconds") -> list[float]:
    """Return the mean over ranks of one count over another, for each repetition."""
    return [fmean(count[key] / max(count[per], 1e-9) for count in counts) for counts in repetitions]


def describe(values: Sequence[float], factor: float, digits: int = 2) -> str:
    low, middle, high = (f"{pick(values) * factor:.{digits}f}" for pick in (min, median, max))
    return f"{middle} ({low}-{high})" if len(values) > 1 else middle


def bench_steps(ranks: int, network: Network) -> None:
    size, sleep_s, given = network.parameters, network.sleep_s, network.options.get(ranks, {"window": 2})
    warm_up_s = 3.0 if network.latency_ms else 1.0  # TCP's window grows once a round trip

    def stream(label: str, name: str, **options: Any) -> Loop:
        return Loop(label, {"name": name, **given, **options}, size, sleep_s, 8.0, warm_up_s=warm_up_s)

    alone = Loop("no communication", None, size, sleep_s, seconds=3.0)
    blocking = [
        Loop(name, {**algorithm, "compression": "bf16"}, size, sleep_s, steps=steps)
        for name, (algorithm, steps) in BLOCKING.items()
    ]
    paced = stream("streaming", "streaming", outer_momentum="auto")
    free = stream("streaming, budget: 1", "streaming", outer_momentum="auto", budget=1)
    rival = stream("streaming-diloco (all-reduce), budget: 1", "streaming-diloco", budget=1)
    loops = [alone, free, alone, rival, paced, alone, free, *blocking]
    found = run_in_lab(ranks, network.mbit_s, network.latency_ms, loops)
    unhindered = median(compute_ratios(found[alone.name], "steps"))
    rows = [
        (
            name,
            describe(compute_ratios(repetitions, "steps"), 1),
            describe(compute_ratios(repetitions, "steps"), 1 / unhindered, 3),
            describe(compute_ratios(repetitions, "averaged_bytes"), 8e-4 / network.mbit_s, 0),
            describe(compute_ratios(repetitions, "other_cpu_s"), 100, 1),
        )
        for name, repetitions in found.items()
    ]
    links = f"{network.mbit_s} Mbit/s, {network.latency_ms} ms one way"
    stdout().print(f"\n{ranks} ranks, {links}; {size:,} parameters; a gradient is padded to {sleep_s:g} s; {given}")
    print_table(("method", "steps/s", "relative throughput", "% of the link", "% of a core"), rows)


def bench_costs(mbit_s: int, variants: dict[str, dict[str, Any]]) -> None:
    alone = Loop("plain loop", None, LARGE, 0.0, seconds=2.0)
    streams = [
        Loop(name, {"name": "streaming", "outer_momentum": "auto", **options}, LARGE, 0.0, seconds=6.0, warm_up_s=1.0)
        for name, options in variants.items()
    ]
    tcp = Loop(BARE_TCP, None, (mbit_s or 5000) * 250_000, 0.0)
    found = run_in_lab(2, mbit_s, 0, [alone, *streams, tcp, alone, streams[0]])
    bare = describe(compute_ratios(found.pop(BARE_TCP), "other_cpu_s", per="sent_bytes"), 1e9, 1)
    unhindered = median(compute_ratios(found[alone.name], "steps"))
    plain_bytes = min(count["peak_bytes"] for counts in found.pop(alone.name) for count in counts)
    rows = [
        (
            name,
            describe(compute_ratios(repetitions, "sent_bytes"), 8e-6, 0),
            describe(compute_ratios(repetitions, "other_cpu_s", per="sent_bytes"), 1e9, 1),
            describe(compute_ratios(repetitions, "other_cpu_s"), 100, 1),
            describe(compute_ratios(repetitions, "steps"), 1 / unhindered),
            f"{(max(count['peak_bytes'] for counts in repetitions for count in counts) - plain_bytes) / 4 / LARGE:.2f}",
        )
        for name, repetitions in found.items()
    ]
    links = f"{mbit_s} Mbit/s" if mbit_s else "unshaped links"
    stdout().print(f"\n2 ranks, {links}; {LARGE:,} parameters; no sleep; {unhindered:.1f} steps/s alone")
    stdout().print(f"{BARE_TCP} takes {bare} CPU ms per MB")
    print_table(
        (
            "streaming",
            "Mbit/s sent",
            "CPU ms per MB",
            "% of a core",
            "relative throughput",
            "extra memory, model sizes",
        ),
        rows,
    )


def main(parts: Sequence[str]) -> None:
    if "costs" in parts:
        variants: dict[str, dict[str, Any]] = {"outer_momentum: auto": {}, "outer_momentum: 0": {"outer_momentum": 0}}
        others = {f"{key}: {value}": {key: value} for key, value in OTHER_OPTIONS}
        bench_costs(0, variants | others)
        bench_costs(100, variants)
    for ranks in (2, 4) if "steps" in parts else ():
        for network in NETWORKS if ranks == 2 else NETWORKS[:-1]:
            bench_steps(ranks, network)


if __name__ == "__main__":
    main(sys.argv[1:] or ("steps", "costs"))
