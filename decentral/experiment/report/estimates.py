"""The results of several comparisons as one table of numbers: a row for each method at each point, with intervals.

A point is one combination of the values of the keys in which the comparisons differ. The table feeds the DataFrame, the
CSV and LaTeX files, and the figures against these keys.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, NamedTuple

from decentral.experiment.report.columns import Column, select_columns
from decentral.experiment.report.fairness import has_hardly_begun
from decentral.experiment.report.quantities import in_rounds, in_times
from decentral.experiment.report.scopes import join_scopes
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, Speedup
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS, compare_runs, to_finite
from decentral.experiment.results.pooling import Point
from decentral.experiment.results.speedups import find_ddp

_SPEEDUPS = {
    "speedup_over_ddp": ("over_ddp", "Speed-up vs DDP"),
    "speedup_vs_best": ("speedup", "Speed-up vs the best baseline"),
    "speedup_over_one_node": ("over_one_node", "Speed-up vs one node"),
    "efficiency": ("over_limit", "Efficiency"),
}
"""The field of `MethodResult` and the title of each ratio."""
THROUGHPUT = Column("throughput", "Samples per second of all nodes", in_rounds, "higher")
SCALING_COLUMNS = (
    Column("scaling_of_throughput", "Speed-up in samples per second", in_times, "higher"),
    Column("scaling_to_target", "Speed-up to the target", in_times, "higher"),
)
"""Speed-ups over the reference, which is DDP, or else the first method, on the fewest nodes."""
RATIOS = (*_SPEEDUPS, *(column.key for column in SCALING_COLUMNS))
"""Results whose ends are a confidence interval. Those of all others are the range over the seeds."""


class Estimate(NamedTuple):
    """The median of a result over the seeds, and the ends of its range or interval; None for what is not known."""

    median: float | None = None
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True)
class EstimateRow:
    """The results of one method at one point."""

    values: Mapping[str, Any]
    method: str
    baseline: bool
    seeds: int
    estimates: Mapping[str, Estimate]
    is_limit: bool = False  # True for all-reduce on a free network, which is a reference and no method
    unfit_reason: str = ""  # why the method does not apply here; the row then has no results


@dataclass(frozen=True)
class EstimateTable:
    """The keys in which the points differ, the results that any row has, and the rows.

    The rows of methods that do not apply at a point stand apart, in `unfit_rows`.
    """

    keys: list[str]
    columns: list[Column]
    rows: list[EstimateRow]
    unfit_rows: Sequence[EstimateRow] = ()

    @property
    def all_rows(self) -> list[EstimateRow]:
        """The rows with results, and then the others."""
        return [*self.rows, *self.unfit_rows]

    def to_records(self) -> list[dict[str, Any]]:
        """Return a dict for each row, with the ends of a range as `_min` and `_max`, of an interval `_low`, `_high`."""
        records = []
        for row in self.all_rows:
            record = {**row.values, "method": row.method, "baseline": row.baseline, "seeds": row.seeds}
            record |= {"does_not_apply": row.unfit_reason} if self.unfit_rows else {}
            for column in self.columns:
                estimate = row.estimates.get(column.key, Estimate())
                record |= {column.key: estimate.median, **name_ends(column.key, estimate)}
            records.append(record)
        return records

    def list_other_keys(self, key: str) -> list[str]:
        """Return the keys whose values can change while that of `key` stays."""
        return _list_other_keys(key, [row.values for row in self.rows])

    def list_varying_keys(self) -> list[str]:
        """Return the keys that have more than one value."""
        return [key for key in self.keys if any(row.values[key] != self.rows[0].values[key] for row in self.rows)]

    def list_tied_keys(self, key: str) -> list[str]:
        """Return the keys whose values change only with that of `key`, so that their effects look like its effect."""
        others = self.list_other_keys(key)
        return [each for each in self.list_varying_keys() if each != key and each not in others]


def name_ends(key: str, estimate: Estimate) -> dict[str, float | None]:
    """Return the ends of a result by their names in a table."""
    low, high = ("low", "high") if key in RATIOS else ("min", "max")
    return {f"{key}_{low}": estimate.low, f"{key}_{high}": estimate.high}


def read_estimate(method: MethodResult, key: str) -> Estimate:
    """Return a result of a method, by the name of its field or property."""
    if key in _SPEEDUPS:
        ratio: Speedup | None = getattr(method, _SPEEDUPS[key][0])
        return Estimate(ratio.median, ratio.low, ratio.high) if ratio and method.has_arrived else Estimate()
    if (spread := method.spread.get(key)) is not None:
        return Estimate(spread.median, spread.min, spread.max)
    return Estimate(getattr(method, key, None))


def build_estimates(points: Sequence[Point], names: Sequence[Mapping[str, str]]) -> EstimateTable:
    """Build the table of some points.

    Args:
        names: for each point, the name in the table of each method, by its name in the comparison.
    """
    keys = [*points[0].values]
    columns = {column.key: column for point in points for column in _select_columns(point.comparison)}
    rows = []
    for point, renamed in zip(points, names, strict=True):
        comparison = point.comparison
        for method in [*comparison.methods, *filter(None, [comparison.limit])]:
            estimates = {key: read_estimate(method, key) for key in columns if not _is_early(comparison, method, key)}
            estimates[THROUGHPUT.key] = _summarize([*_compute_throughputs(point, method).values()])
            if "nodes" in keys:
                estimates |= _compute_scaling(point, method, find_reference(point, points))
            name = renamed.get(method.name, method.name)
            is_limit = method is comparison.limit
            rows.append(EstimateRow(point.values, name, method.baseline, len(method.per_seed), estimates, is_limit))
    known = {key for row in rows for key, estimate in row.estimates.items() if estimate.median is not None}
    offered = [*columns.values(), THROUGHPUT, *SCALING_COLUMNS]
    comparisons = [point.comparison for point in points]
    shown = [replace(column, scope=join_scopes(column.key, comparisons)) for column in offered if column.key in known]
    return EstimateTable(keys, shown, rows)


def _select_columns(comparison: Comparison) -> list[Column]:
    """Return the columns of a comparison's own table, but all speed-ups, and with titles that name no method."""
    columns = [column for column in select_columns(comparison) if column.key not in _SPEEDUPS]
    return columns + [Column(key, title, in_times, "higher") for key, (_, title) in _SPEEDUPS.items()]


def _is_early(comparison: Comparison, method: MethodResult, key: str) -> bool:
    """Whether a result is a speed-up over a baseline that has hardly begun to learn."""
    ratio: Speedup | None = getattr(method, _SPEEDUPS[key][0]) if key in _SPEEDUPS else None
    rivals = [rival for rival in comparison.methods if ratio is not None and rival.name == ratio.over]
    return any(has_hardly_begun(rival, comparison) for rival in rivals)


def _summarize(values: Sequence[float]) -> Estimate:
    return Estimate(median(values), min(values), max(values)) if values else Estimate()


def _compute_throughputs(point: Point, method: MethodResult) -> dict[int, float]:
    """Return the samples per second of all nodes together, by seed; nothing without a clock."""
    sizes = point.settings.get("batch_size")
    if sizes is None or point.comparison.clock == "none":
        return {}
    first = 1 if method.has_hub else 0  # a hub's steps stand for those of the others
    found = {}
    for run in method.per_seed:
        rates = [rate or 0.0 for rate in run.steps_per_second or ()]
        batches = sizes if isinstance(sizes, list) else [sizes] * len(rates)
        total = sum(rate * batch for rate, batch in zip(rates[first:], batches[first:], strict=False))
        if run.samples_per_second is not None:
            total = run.samples_per_second * len(rates[first:])
        if total:
            found[run.seed] = total
    return found


def _list_other_keys(key: str, values: Sequence[Mapping[str, Any]]) -> list[str]:
    def is_free(other: str) -> bool:
        return any(a[key] == b[key] and a[other] != b[other] for a in values for b in values)

    return [other for other in values[0] if other != key and is_free(other)]


def find_reference(point: Point, points: Sequence[Point]) -> Point:
    """Return the point with the fewest nodes among those that differ from `point` only in their nodes."""
    others = _list_other_keys("nodes", [each.values for each in points])
    alike = [each for each in points if all(each.values[key] == point.values[key] for key in others)]
    return min(alike, key=lambda each: each.comparison.nodes)


def find_reference_method(comparison: Comparison) -> MethodResult:
    """Return the method against which scaling is measured."""
    return find_ddp(comparison.methods) or comparison.methods[0]


def _compute_scaling(point: Point, method: MethodResult, reference: Point) -> dict[str, Estimate]:
    def list_costs(at: Point, of: MethodResult) -> list[dict[int, float | None]]:
        per_sample: dict[int, float | None] = {seed: 1 / rate for seed, rate in _compute_throughputs(at, of).items()}
        to_target = {run.seed: run.seconds_to_target for run in of.per_seed}
        return [per_sample, to_target if of.seconds_to_target and at.comparison.clock != "none" else {}]

    costs = zip(
        list_costs(point, method), list_costs(reference, find_reference_method(reference.comparison)), strict=True
    )
    return {column.key: estimate_speedup(*pair) for column, pair in zip(SCALING_COLUMNS, costs, strict=True)}


def estimate_speedup(own: Mapping[int, float | None], reference: Mapping[int, float | None]) -> Estimate:
    """Return the speed-up over a reference, from the costs of both by seed; None stands for a missed target."""
    if (ratio := compare_runs(own, reference)) is None:
        return Estimate()
    ends = (ratio.low, ratio.high) if ratio.pairs >= FEWEST_PAIRS else ()
    return Estimate(*map(to_finite, (ratio.median, *ends)))
