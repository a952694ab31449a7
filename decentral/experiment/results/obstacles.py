"""Finds what keeps the runs of a comparison from showing any difference, however large it looks."""

from collections.abc import Sequence

from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS

MOST_CPU_WAIT = 0.1
"""Share of its training time that a rank may wait for a core. Methods suffer unequally from a longer wait."""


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
    if reason := next((run.unverified for run in runs if run.unverified), None):
        obstacles.append(f"{reason}; run all methods again, in a new folder.")
    return obstacles
