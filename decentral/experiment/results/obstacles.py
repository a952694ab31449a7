"""Finds what keeps the runs of a comparison from showing any difference, however large it looks."""

from collections.abc import Sequence

from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS
from decentral.experiment.results.throughput import summarize_throughput

MOST_CPU_WAIT = 0.1
"""Share of its training time that a rank may wait for a core. Methods suffer unequally from a longer wait."""
MOST_PREDICTION_ERROR = 0.1
"""Share by which the steps per second of real runs may differ from those that virtual time predicts."""


def list_obstacles(methods: Sequence[MethodResult]) -> list[str]:
    """Return a sentence on each reason why no winner can be named among some methods, with what to do."""
    runs = [run for method in methods for run in method.per_seed]
    obstacles = []
    # A difference needs two methods with enough seeds.
    counts = sorted(len(method.per_seed) for method in methods)
    if len(counts) > 1 and counts[-2] < FEWEST_PAIRS:
        obstacles.append(f"That needs {FEWEST_PAIRS} {methods[0].run_kind}s of each; found {counts[-2]}.")
    longest_wait = max((run.cpu_wait or 0.0 for run in runs), default=0.0)
    if longest_wait > MOST_CPU_WAIT:
        obstacles.append(f"A run waited {longest_wait:.0%} of its time for a CPU; give each rank two idle cores.")
    shares = {method.name: _find_real_share(method) for method in methods}
    if misses := [name for name, share in shares.items() if abs(share - 1) > MOST_PREDICTION_ERROR]:
        name = max(misses, key=lambda name: abs(shares[name] - 1))
        remedy = "use an idle machine, or correct `clock`"
        obstacles.append(f"On real processes, {name!r} got {shares[name]:.0%} of its predicted steps; {remedy}.")
    if reason := next((run.unverified for run in runs if run.unverified), None):
        obstacles.append(f"{reason}; run all methods again, in a new folder.")
    return obstacles


def _find_real_share(method: MethodResult) -> float:
    """Return the steps per second of a method's real runs over those of the same runs in virtual time; 1 if none."""
    real = summarize_throughput(method.real_runs)
    virtual = summarize_throughput(method.per_seed[: len(method.real_runs)])
    if virtual is None:
        return 1.0
    return 0.0 if real is None else real.median / virtual.median
