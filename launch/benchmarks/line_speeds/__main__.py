"""Speed-up to the same loss over DDP in 16 bits, at five bandwidths, on 8 nodes in virtual time.

Every run completes its cosine learning-rate schedule. DDP's steps to a loss are interpolated between complete runs of
several lengths. At each bandwidth, a curve shows the best of its settings at seed 0.

The command runs only what docs/results/line-speeds.json lacks. It does not detect changes of the code: after one, pass
`--again`.
"""

import json
import warnings
from argparse import ArgumentParser
from math import exp, log, nan, prod

from scipy.interpolate import make_interp_spline

from decentral.errors import Notice
from launch.benchmarks.line_speeds import runs
from launch.benchmarks.line_speeds.contenders import Centralized, Contender
from launch.benchmarks.line_speeds.curves import CURVES, DDP
from launch.benchmarks.line_speeds.picture import draw
from launch.benchmarks.line_speeds.runs import read_runs, write_runs

RATIOS = (0.1, 0.4, 1, 4, 10)
DDP_STEPS = (850, 600, 420, 300, 150)


def compute_efficiency(contender: Contender, ratio: float, seed: int) -> float:
    """Return the sample efficiency: the steps that DDP needs for a contender's loss, divided by the contender's."""
    losses = [Centralized(DDP, steps=steps).measure_loss(ratio, seed) for steps in DDP_STEPS]
    log_steps = make_interp_spline(losses, [*map(log, DDP_STEPS)], k=1)  # refuses losses that are out of order
    loss = contender.resolve(ratio).measure_loss(ratio, seed)
    return exp(log_steps(loss)) / contender.steps if loss <= losses[-1] else 0.0


def compute_speedup(contender: Contender, ratio: float, seed: int) -> float:
    """Return the time that DDP needs for a contender's loss, divided by the contender's."""
    share = contender.resolve(ratio).measure_share(ratio)
    return compute_efficiency(contender, ratio, seed) * share / Centralized(DDP).measure_share(ratio)


def find_best(contenders: list[Contender], ratio: float) -> Contender:
    """Return the fastest contender at seed 0. Those that would lose even without waiting are not timed."""
    best, *others = sorted(contenders, key=lambda contender: -compute_efficiency(contender, ratio, 0))
    for other in others:
        without_waiting = compute_efficiency(other, ratio, 0) / Centralized(DDP).measure_share(ratio)
        to_beat = compute_speedup(best, ratio, 0)
        if without_waiting > to_beat and compute_speedup(other, ratio, 0) > to_beat:
            best = other
    return best


def measure_point(curve: str, ratio: float, seeds: int) -> float:
    """Print the best contender of a curve, and return its mean speed-up; NaN if a run is missing or has failed."""
    best = find_best(CURVES[curve], ratio).resolve(ratio)
    efficiency = ", ".join(f"{compute_efficiency(best, ratio, seed):.2f}" for seed in range(seeds))
    settings = json.dumps([best.algorithm, best.topology, best.recipe])
    throughput = best.measure_share(ratio)
    print(f"{curve} at {ratio}: relative throughput {throughput:.2f}, sample efficiency {efficiency}; {settings}")
    return prod(compute_speedup(best, ratio, seed) for seed in range(seeds)) ** (1 / seeds) or nan


def main() -> None:
    parser = ArgumentParser("python -m launch.benchmarks.line_speeds", description=__doc__)
    parser.add_argument("--curves", nargs="+", choices=[*CURVES], default=[*CURVES], help="only these curves; no plot")
    parser.add_argument("--ratios", nargs="+", type=float, default=RATIOS, help="communication ratios; no plot")
    parser.add_argument("--seeds", type=int, choices=range(1, 10), default=1, help="seeds for the best settings")
    methods = sorted({contender.algorithm["name"] for curve in CURVES.values() for contender in curve})
    parser.add_argument("--again", choices=methods, help="discard this method's stored runs, and repeat them")
    parser.add_argument("--kept", action="store_true", help="train nothing, and list the runs that are missing")
    asked = parser.parse_args()
    runs.skipped = set() if asked.kept else None
    if asked.again:
        write_runs([run for run in read_runs() if run["settings"]["algorithm"]["name"] != asked.again])
    warnings.simplefilter("ignore", Notice)
    speedups = {curve: [measure_point(curve, ratio, asked.seeds) for ratio in asked.ratios] for curve in asked.curves}
    for settings in sorted(runs.skipped or ()):
        print("not run:", settings)
    print("| communication ratio |", " | ".join(f"{ratio:g}" for ratio in asked.ratios), "|")
    for curve, points in speedups.items():
        print(f"| {curve} |", " | ".join(f"{point:.2f}" for point in points), "|")
    if asked.curves == [*CURVES] and asked.ratios == RATIOS:
        draw(RATIOS, speedups)


if __name__ == "__main__":
    main()
