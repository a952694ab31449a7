"""Applies a `Contest` to the columns of a table: which measure decides, and which value is shown to be the best."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median

from decentral.experiment.report.columns import TO_TARGET, Column, read_value, select_columns, select_scores
from decentral.experiment.report.quantities import format_value, in_seconds, in_times
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.contest import LEVEL, SIDE_LEVEL, Contest, Costs, select_differing
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.obstacles import list_obstacles
from decentral.experiment.results.paired_ratio import MARGIN, divide_costs
from decentral.experiment.results.speedups import find_best_baseline, read_costs

TIME = Column("speedup_vs_best", "Time", in_times, "higher")
"""The measure of a comparison that has speed-ups."""
ROUNDS, _, SECONDS = TO_TARGET
_RATIOS_OF_TIMES = ("speedup_over_ddp", "speedup_vs_best", "efficiency")
"""Columns that compare methods by the same times as `TIME`."""


@dataclass(frozen=True)
class Standings:
    """What the seeds show of some methods in one column."""

    methods: Sequence[MethodResult]
    column: Column

    @cached_property
    def contest(self) -> Contest:
        """The contest of the methods, in their order."""
        is_time = self.column.key in _RATIOS_OF_TIMES or self.column.quantity is in_seconds
        return Contest([self.read_costs(method) for method in self.methods], MARGIN if is_time else 1.0)

    def read_costs(self, method: MethodResult) -> Costs:
        """Return a method's value at each seed, with the sign that makes lower better."""
        if self.column.key in _RATIOS_OF_TIMES:
            return read_costs(method)
        sign = -1 if self.column.better == "higher" else 1
        values: dict[int, float | None] = {}
        for run in method.per_seed:
            value = getattr(run, self.column.key)
            if isinstance(value, list):  # the steps per second of each rank
                value = median(rate or 0.0 for rate in value)
            values[run.seed] = None if value is None else sign * value
        return values

    def read_median(self, method: MethodResult) -> float:
        """Return the median of a method's costs; infinite if half of its seeds have none."""
        return median([math.inf if cost is None else cost for cost in self.read_costs(method).values()] or [math.inf])

    def beats(self, winner: MethodResult, loser: MethodResult) -> bool:
        """Return whether one method is shown to be better than another."""
        return self.contest.beats(self._places[id(winner)], self._places[id(loser)])

    def find_leader(self, among: Sequence[MethodResult]) -> MethodResult | None:
        """Return the one of some methods that is shown to be better than all the others, if any."""
        place = self.contest.find_leader(self._places[id(method)] for method in among)
        return None if place is None else self.methods[place]

    @cached_property
    def _places(self) -> dict[int, int]:
        return {id(method): place for place, method in enumerate(self.methods)}


def select_measure(comparison: Comparison) -> Column:
    """Return what decides a comparison: the time or the rounds to its goal if a method got there, else its score."""
    methods = comparison.methods
    if comparison.script or any(method.speedup and method.has_arrived for method in methods):
        return TIME
    cost = ROUNDS if comparison.clock == "none" else SECONDS
    return cost if any(read_value(method, cost) is not None for method in methods) else select_scores(comparison)[0]


def find_best(comparison: Comparison, columns: Sequence[Column]) -> list[MethodResult | None]:
    """Return for each column the method that is shown to be the best in it; None if there is none.

    Each further column is another chance for luck. So unless the methods differ in the measure that decides the
    comparison, a column needs far more evidence.
    """
    methods = comparison.methods
    if len(methods) < 2 or list_obstacles(methods):
        return [None] * len(columns)
    level = 1.0 if _build_contest(comparison).chance <= LEVEL else SIDE_LEVEL / len(select_columns(comparison))

    def find(column: Column) -> MethodResult | None:
        standings = Standings(methods, column)
        leader = standings.find_leader(methods) if column.better else None
        if leader is None or read_value(leader, column) is None or standings.contest.chance > level:
            return None
        texts = [format_value(column.quantity, read_value(method, column)) for method in methods]
        return leader if texts.count(format_value(column.quantity, read_value(leader, column))) == 1 else None

    return [find(column) for column in columns]


def select_credible(comparisons: Sequence[Comparison]) -> list[bool]:
    """Return for each of a report's comparisons whether it may name a winner: among many, some do by chance.

    Six seeds of two methods say little alone. They count if most comparisons agree, or if the speed-ups differ so much
    between the comparisons that those far from 1 stand out.
    """
    if len(comparisons) == 1:
        return [True]
    contests = [_build_contest(comparison) for comparison in comparisons]
    chances = {index: contest.chance for index, contest in enumerate(contests) if not contest.is_trivial}
    credible = select_differing(chances)
    rows = [_read_relative_costs(comparison) for comparison in comparisons]
    if Contest(rows).chance <= SIDE_LEVEL:
        with_equal = Contest([*rows, {seed: 1.0 for row in rows for seed in row}])
        candidates = (index for index, chance in chances.items() if chance <= LEVEL)
        credible |= {index for index in candidates if with_equal.compare(index, len(rows)) != "no difference shown"}
    return [index in credible for index in range(len(comparisons))]


def _read_relative_costs(comparison: Comparison) -> Costs:
    """Return by seed the time of the fastest decentralized method over that of the best baseline; empty without."""
    standings = Standings(comparison.methods, TIME)
    own = [method for method in comparison.methods if method.speedup and not method.baseline]
    baseline = find_best_baseline(comparison.methods, "seconds_to_target")
    if not own or baseline is None:
        return {}
    costs = read_costs(min(own, key=standings.read_median))
    return {seed: divide_costs(costs[seed], cost) for seed, cost in read_costs(baseline).items() if seed in costs}


def _build_contest(comparison: Comparison) -> Contest:
    return Standings(comparison.methods, select_measure(comparison)).contest
