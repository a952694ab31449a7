"""Speed-ups over centralized baselines: seconds to the target or to the same loss, at the same seeds."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from math import inf
from statistics import median
from typing import Literal

from decentral.experiment.results.method_result import MethodResult, SeedResult, Speedup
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
    """Add to every method its speed-up over the best baseline; leave the methods as they are if none has a time."""
    best = find_best_baseline(methods, "seconds_to_target")
    if best is None or all(read_time(run) is None for each in methods for run in each.per_seed):
        return list(methods)
    return [method.model_copy(update={"speedup": _compare(method, best)}) for method in methods]


def add_efficiencies(methods: Sequence[MethodResult], limit: MethodResult) -> list[MethodResult]:
    """Add to every method its speed-up over the limit, if that has reached the target at some seed."""
    if all(run.seconds_to_target is None for run in limit.per_seed):
        return list(methods)
    return [method.model_copy(update={"over_limit": _compare(method, limit)}) for method in methods]


def add_times_to_same_loss(methods: Sequence[MethodResult], limits: Sequence[MethodResult]) -> list[MethodResult]:
    """Add efficiencies and speed-ups to the last of some limits, of different budgets, and to every method."""

    def convert(run: SeedResult) -> SeedResult:
        same = (other for limit in limits for other in limit.per_seed if other.seed == run.seed)
        known = [(each.seconds, each.final_test_loss) for each in same if each.seconds and each.final_test_loss]
        if run.final_test_loss is None or not run.seconds_with_merge:
            return run
        found = interpolate_seconds(known, run.final_test_loss)
        return run.model_copy(update={"efficiency": found and found / run.seconds_with_merge})

    rated = [each.model_copy(update={"per_seed": [*map(convert, each.per_seed)]}) for each in (limits[-1], *methods)]
    rivals = [each for each in rated[1:] if each.baseline]
    best = max(rivals, key=lambda each: median(run.efficiency or 0.0 for run in each.per_seed), default=None)
    over = [{"over_limit": _compare(each, rated[0], dict.fromkeys(_read_costs(each), 1.0))} for each in rated]
    for changes, each in zip(over[1:], rated[1:], strict=True):
        changes["speedup"] = _compare(each, best) if best else None
    return [each.model_copy(update=changes) for each, changes in zip(rated, over, strict=True)]


def interpolate_seconds(known: Sequence[tuple[float, float]], loss: float) -> float | None:
    """Return the seconds to a loss, which is linear in their logarithm between known (seconds, loss), and beyond them.

    Runs that are no better than a shorter one are left out; None if fewer than two remain.
    """
    ordered = sorted(known)
    falling = [each for place, each in enumerate(ordered) if all(each[1] < other[1] for other in ordered[:place])]
    if not (pairs := [*pairwise(falling)]):
        return None
    (short, above), (long, below) = next((pair for pair in pairs if loss >= pair[1][1]), pairs[-1])
    return float(short * (long / short) ** ((above - loss) / (above - below)))


def find_best_baseline(methods: Sequence[MethodResult], cost: Cost) -> MethodResult | None:
    """Return the baseline with the lowest median cost, or None if there is no baseline.

    If no baseline has one, the best is that which reached the target at the most seeds, then the fastest of these.
    """

    def rank(method: MethodResult) -> tuple[float, int, float]:
        reached = [value for run in method.per_seed if (value := getattr(run, cost)) is not None]
        middle = getattr(method, cost)
        return inf if middle is None else middle, -len(reached), median(reached) if reached else inf

    return min((method for method in methods if method.baseline), key=rank, default=None)


def _read_costs(method: MethodResult) -> dict[int, float | None]:
    return {run.seed: 1 / run.efficiency if run.efficiency else read_time(run) for run in method.per_seed}


def read_time(run: SeedResult) -> float | None:
    """Return the seconds by which a run is compared: of a step in a script without a target, else to the target."""
    return run.step_s or run.seconds_to_target


def _compare(method: MethodResult, best: MethodResult, costs: Mapping[int, float] | None = None) -> Speedup | None:
    if (found := compare_runs(_read_costs(method), costs or _read_costs(best))) is None:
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
