"""Adds speed-ups to the results of methods, by comparing their runs with a baseline's at the same seeds.

Runs are compared by their seconds to the target, or without a target by their seconds to the same loss. The "limit" is
all-reduce over a network that costs nothing, and a method's "efficiency" is its speed-up over the limit.
"""

from collections.abc import Sequence
from itertools import chain
from math import inf
from statistics import median
from typing import Literal

from decentral.experiment.results.contest import Contest, Costs
from decentral.experiment.results.method_result import MethodResult, SeedResult, Speedup
from decentral.experiment.results.obstacles import list_obstacles
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS, MARGIN, compare_runs, to_finite

Cost = Literal["seconds_to_target", "rounds_to_target"]


def add_speedups(
    runs: Sequence[SeedResult], allreduce: Sequence[SeedResult], ddp: Sequence[SeedResult]
) -> list[SeedResult]:
    """Add each run's speed-up over the baselines' fastest runs of the same seed; None if either missed the target."""

    def compute_speedup(run: SeedResult, baseline: Sequence[SeedResult]) -> float | None:
        times = [other.seconds_to_target for other in baseline if other.seed == run.seed]
        reached = [seconds for seconds in times if seconds is not None]
        return min(reached) / run.seconds_to_target if reached and run.seconds_to_target else None

    return [
        run.model_copy(
            update={
                "speedup_vs_allreduce": compute_speedup(run, allreduce),
                "speedup_vs_ddp": compute_speedup(run, ddp),
            }
        )
        for run in runs
    ]


def compare_with_best_baseline(methods: Sequence[MethodResult]) -> list[MethodResult]:
    """Return the methods with their speed-ups over the best baseline, over DDP and over one node.

    Without a baseline, or without any time to compare, the methods are unchanged.
    """
    best = find_best_baseline(methods, "seconds_to_target")
    costs = [cost for method in methods for cost in read_costs(method).values()]
    if best is None or all(cost is None for cost in costs):
        return list(methods)
    rivals = {"speedup": best, "over_ddp": find_ddp(methods), "over_one_node": find_one_node(methods)}
    compared = list(methods)
    for key, rival in rivals.items():
        speedups = [None] * len(methods) if rival is None else _compare(methods, rival)
        compared = _assign(compared, key, speedups)
    return compared


def find_one_node(methods: Sequence[MethodResult]) -> MethodResult | None:
    """Return the first baseline in which one node trains on all samples, if any."""
    return next((method for method in methods if method.baseline and method.nodes == 1), None)


def find_ddp(methods: Sequence[MethodResult]) -> MethodResult | None:
    """Return the first baseline that is DDP; without one, the trees that stand for it, or else the first all-reduce."""
    baselines = [method for method in methods if method.baseline and method.nodes != 1]
    candidates = chain(
        (method for method in baselines if method.algorithm == "ddp"),
        (method for method in baselines if method.stands_for_ddp),
        (method for method in baselines if method.algorithm == "allreduce"),
    )
    return next(candidates, None)


def add_efficiencies(methods: Sequence[MethodResult], limit: MethodResult) -> list[MethodResult]:
    """Return the methods with their speed-ups over the limit; unchanged if the limit never reached the target."""
    if all(run.seconds_to_target is None for run in limit.per_seed):
        return list(methods)
    return _assign(methods, "over_limit", _compare(methods, limit))


def add_times_to_same_loss(methods: Sequence[MethodResult], limits: Sequence[MethodResult]) -> list[MethodResult]:
    """Add efficiencies and speed-ups to methods that had a budget of time and no target.

    Args:
        limits: the limit's results at several budgets, which show how long it needs for any loss. The last one had
            the same budget as the methods.

    Returns:
        The last limit, followed by the methods.
    """

    def rate_runs(method: MethodResult) -> MethodResult:
        return method.model_copy(update={"per_seed": [_add_efficiency(run, limits) for run in method.per_seed]})

    limit = rate_runs(limits[-1])
    rated_methods = compare_with_best_baseline([rate_runs(method) for method in methods])
    return compare_with_limit([limit, *rated_methods], limit)


def compare_with_limit(methods: Sequence[MethodResult], limit: MethodResult) -> list[MethodResult]:
    """Return the methods with their speed-ups over the limit, from the efficiencies that their runs have."""
    # The costs of such runs are already relative to the limit, whose own cost is therefore 1.
    costs = {run.seed: 1.0 for method in methods for run in method.per_seed}
    return _assign(methods, "over_limit", _compare(methods, limit, costs))


def _add_efficiency(run: SeedResult, limits: Sequence[MethodResult]) -> SeedResult:
    """Return the run with its efficiency: the limit's seconds to the run's final loss, divided by the run's seconds."""
    if run.final_test_loss is None or not run.seconds_with_merge:
        return run
    same_seed = [other for limit in limits for other in limit.per_seed if other.seed == run.seed]
    points = [(other.seconds, other.final_test_loss) for other in same_seed if other.seconds and other.final_test_loss]
    limit_s = interpolate_seconds(points, run.final_test_loss)
    efficiency = None if limit_s is None else limit_s / run.seconds_with_merge
    return run.model_copy(update={"efficiency": efficiency})


def interpolate_seconds(known: Sequence[tuple[float, float]], loss: float) -> float | None:
    """Estimate the seconds that are needed to reach a loss, from runs whose (seconds, final loss) are known.

    The loss is taken to be linear in the logarithm of the seconds, between the runs and beyond the longest one.
    A loss that even the shortest run reaches gets that run's seconds: runs of a few steps are too noisy to extrapolate.
    Runs that are no better than a shorter one are left out; the result is None if fewer than two remain.
    """
    improving: list[tuple[float, float]] = []
    for seconds, final_loss in sorted(known):
        if all(final_loss < earlier_loss for _, earlier_loss in improving):
            improving.append((seconds, final_loss))
    if len(improving) < 2:
        return None
    # Use the first two neighboring runs of which the longer one reaches the loss, or else the last two.
    longer = next((index for index in range(1, len(improving)) if loss >= improving[index][1]), len(improving) - 1)
    short_s, short_loss = improving[longer - 1]
    long_s, long_loss = improving[longer]
    fraction = max(short_loss - loss, 0.0) / (short_loss - long_loss)
    return float(short_s * (long_s / short_s) ** fraction)


def find_best_baseline(methods: Sequence[MethodResult], cost: Cost) -> MethodResult | None:
    """Return the baseline with the lowest median cost, or None if there is no baseline.

    If no baseline has a median, the one that reached the target at the most seeds wins, and among those the fastest.
    Runs with a budget of time and no target have no such cost, and the highest median efficiency wins.
    """

    def rank(method: MethodResult) -> tuple[float, float, int, float]:
        efficiency = median([run.efficiency or 0.0 for run in method.per_seed] or [0.0])
        costs = [getattr(run, cost) for run in method.per_seed]
        reached = [value for value in costs if value is not None]
        median_of_all = getattr(method, cost)
        median_of_reached = median(reached) if reached else inf
        return -efficiency, (inf if median_of_all is None else median_of_all), -len(reached), median_of_reached

    return min((method for method in methods if method.baseline), key=rank, default=None)


def read_costs(method: MethodResult) -> dict[int, float | None]:
    """Return each run's cost by seed: the inverse of its efficiency if it has one, and else its time."""
    return {run.seed: 1 / run.efficiency if run.efficiency else read_time(run) for run in method.per_seed}


def read_time(run: SeedResult) -> float | None:
    """Return the seconds by which a run is compared: to the target, or per step for a script without a target."""
    return run.step_s or run.seconds_to_target


def _assign(methods: Sequence[MethodResult], key: str, speedups: Sequence[Speedup | None]) -> list[MethodResult]:
    return [method.model_copy(update={key: speedup}) for method, speedup in zip(methods, speedups, strict=True)]


def _compare(
    methods: Sequence[MethodResult], baseline: MethodResult, costs: Costs | None = None
) -> list[Speedup | None]:
    """Return each method's speed-up over a baseline, or None without a common seed; `costs` replace the baseline's."""
    rows = [*map(read_costs, methods), costs or read_costs(baseline)]
    contest = Contest(rows, MARGIN)
    can_tell = not list_obstacles(methods)

    def compare(index: int) -> Speedup | None:
        ratio = compare_runs(rows[index], rows[-1])
        if ratio is None:
            return None
        has_interval = ratio.pairs >= FEWEST_PAIRS
        return Speedup(
            over=baseline.name,
            median=to_finite(ratio.median),
            low=to_finite(ratio.low) if has_interval else None,
            high=to_finite(ratio.high) if has_interval else None,
            pairs=ratio.pairs,
            finding=contest.compare(index, len(methods)) if can_tell else "no difference shown",
        )

    return [compare(index) for index in range(len(methods))]
