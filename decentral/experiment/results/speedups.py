"""Speed-ups over centralized baselines: seconds until every node has the target, at the same seeds."""

from collections.abc import Sequence
from math import inf
from statistics import median
from typing import Literal

from decentral.experiment.results.comparison import MethodResult, SeedResult, Speedup
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS, compare_runs, to_finite

Cost = Literal["seconds_to_target", "rounds_to_target"]


def add_speedups(
    runs: Sequence[SeedResult], allreduce: Sequence[SeedResult], ddp: Sequence[SeedResult]
) -> list[SeedResult]:
    """Add each run's speed-up over the baselines' fastest runs of the same seed; None if either missed the target."""

    def speedup(run: SeedResult, baseline: Sequence[SeedResult]) -> float | None:
        times = [other.seconds_to_target for other in baseline if other.seed == run.seed]
        reached = [seconds for seconds in times if seconds is not None]
        return min(reached) / run.seconds_to_target if reached and run.seconds_to_target else None

    return [
        run.model_copy(update={"speedup_vs_allreduce": speedup(run, allreduce), "speedup_vs_ddp": speedup(run, ddp)})
        for run in runs
    ]


def compare_with_best_baseline(methods: Sequence[MethodResult]) -> list[MethodResult]:
    """Add to every method its speed-up over the best baseline; leave the methods as they are if none has the target."""
    best = find_best_baseline(methods, "seconds_to_target")
    if best is None or not any(run.seconds_to_target is not None for each in methods for run in each.per_seed):
        return list(methods)
    return [method.model_copy(update={"speedup": _compare(method, best)}) for method in methods]


def find_best_baseline(methods: Sequence[MethodResult], cost: Cost) -> MethodResult | None:
    """Return the baseline with the lowest median cost, or None if there is no baseline.

    If no baseline has one, the best is that which reached the target at the most seeds, then the fastest of these.
    """

    def rank(method: MethodResult) -> tuple[float, int, float]:
        reached = [value for run in method.per_seed if (value := getattr(run, cost)) is not None]
        middle = getattr(method, cost)
        return inf if middle is None else middle, -len(reached), median(reached) if reached else inf

    return min((method for method in methods if method.baseline), key=rank, default=None)


def _compare(method: MethodResult, best: MethodResult) -> Speedup | None:
    seconds, of_best = ({run.seed: run.seconds_to_target for run in each.per_seed} for each in (method, best))
    if (found := compare_runs(seconds, of_best)) is None:
        return None
    has_interval = found.pairs >= FEWEST_PAIRS
    return Speedup(
        over=best.name,
        median=to_finite(found.median),
        low=to_finite(found.low) if has_interval else None,
        high=to_finite(found.high) if has_interval else None,
        pairs=found.pairs,
        finding=found.finding,
    )
