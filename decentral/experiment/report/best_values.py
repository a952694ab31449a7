"""Decides which value of a column is marked as the best: only one that the seeds show to be better than all others."""

from collections.abc import Sequence
from statistics import median

from decentral.experiment.report.columns import Column, read_value
from decentral.experiment.report.quantities import format_value, in_seconds
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.paired_ratio import MARGIN, is_lower
from decentral.experiment.results.speedups import read_costs

_RATIOS_OF_TIMES = ("speedup_over_ddp", "speedup_vs_best", "efficiency")
"""Columns that compare methods by the same times as the verdict."""


def find_best(methods: Sequence[MethodResult], column: Column) -> MethodResult | None:
    """Return the method whose value in a column is marked; None if no method is shown to be the best."""
    if column.better is None or len(methods) < 2:
        return None
    for method in methods:
        others = [other for other in methods if other is not method]
        if read_value(method, column) is not None and all(_is_better(method, other, column) for other in others):
            return method
    return None


def _is_better(method: MethodResult, other: MethodResult, column: Column) -> bool:
    """Return whether a method is better than another, by enough seeds and in the digits that the table shows."""
    texts = {format_value(column.quantity, read_value(compared, column)) for compared in (method, other)}
    margin = MARGIN if column.key in _RATIOS_OF_TIMES or column.quantity is in_seconds else 1.0
    return len(texts) == 2 and is_lower(_read_seeds(method, column), _read_seeds(other, column), margin)


def _read_seeds(method: MethodResult, column: Column) -> dict[int, float | None]:
    """Return a method's value at each seed, with the sign that makes lower better."""
    if column.key in _RATIOS_OF_TIMES:
        return read_costs(method)
    sign = -1 if column.better == "higher" else 1
    values: dict[int, float | None] = {}
    for run in method.per_seed:
        value = getattr(run, column.key)
        if isinstance(value, list):  # the steps per second of each rank
            value = median(rate or 0.0 for rate in value)
        values[run.seed] = None if value is None else sign * value
    return values
