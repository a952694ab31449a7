"""The verdict of a sweep, or of several comparisons: at which values the experiment's measure is best and worst."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from decentral.experiment.report.columns import Column
from decentral.experiment.report.estimates import Estimate, EstimateRow, EstimateTable
from decentral.experiment.report.grids import format_values
from decentral.experiment.report.headline import build_verdict, describe_goal
from decentral.experiment.report.quantities import format_name, format_value, to_printable
from decentral.experiment.report.verdict import Caveat, Verdict
from decentral.experiment.results.pooling import Point

Locate = Callable[[EstimateRow], str]
"""Returns the words for the point of a row."""

_WORST = "Its worst is"


def build_sweep_verdict(
    points: Sequence[Point], table: EstimateTable, missing: Mapping[str, str], *, is_sweep: bool
) -> Verdict:
    """Return the verdict on some points, with the caveats of each.

    Args:
        table: the results of the points.
        missing: why each cell of a sweep has no result, by the cell's title.
        is_sweep: False if the titles of the points are their folders.
    """
    verdicts = {point.title: build_verdict(point.comparison) for point in points}
    caveats = [Caveat("missing cells", to_printable(f"{title}: {reason}")) for title, reason in missing.items()]
    caveats += [
        Caveat(caveat.topic, f"{to_printable(title)}: {caveat.text}")
        for title, verdict in verdicts.items()
        for caveat in verdict.caveats
    ]
    if len(points) == 1:
        only = verdicts[points[0].title]
        return Verdict(only.sentences, caveats, only.names)
    locate = partial(_locate, keys=table.list_varying_keys(), folders=() if is_sweep else points)
    names = {name for row in table.rows for name in (format_name(row.method), locate(row))}
    names |= {name for verdict in verdicts.values() for name in verdict.names}
    sentences = _describe_results(points, table, locate)
    return Verdict(sentences, caveats, sorted(names), [each for each in sentences if each.startswith(_WORST)])


def _describe_results(points: Sequence[Point], table: EstimateTable, locate: Locate) -> list[str]:
    """Return the sentences on the speed-ups if there are any, else on the costs of the target, else on the scores."""
    columns = {column.key: column for column in table.columns}
    goals = {describe_goal(point.comparison) for point in points}
    goal = goals.pop() if len(goals) == 1 else "the target"
    rows = [row for row in table.rows if not row.is_limit]
    own = [row for row in rows if not row.baseline]
    cost = next((columns[key] for key in ("seconds_to_target", "rounds_to_target") if key in columns), None)
    # A single node does not communicate, so its speed-up over a baseline says nothing about a method.
    alone = [point.values for point in points if point.comparison.nodes == 1]
    connected = [row for row in rows if row.values not in alone]
    speedup = columns.get("speedup_vs_best")
    if speedup and _rank([row for row in connected if not row.baseline], speedup):
        field = "on several nodes" if alone else "of all"
        return _describe_speedups(connected, speedup, cost, goal, field, locate)
    if not table.columns:
        return ["No run finished."]
    column = cost or table.columns[0]
    opening = f"Best {column.noun}"
    if cost:
        opening = f"{'Fewest rounds' if cost.key == 'rounds_to_target' else 'Shortest time'} to {goal}"
    failure = f"No decentralized method {f'reached {goal}' if cost else 'finished'}."
    sentences = _describe_range(own, column, opening, locate) or [failure]
    baselines = _rank([row for row in rows if row.baseline], column)[:1]
    return sentences + [f"Best baseline: {_describe_row(row, column, locate)}." for row in baselines]


def _describe_speedups(
    rows: Sequence[EstimateRow], speedup: Column, cost: Column | None, goal: str, field: str, locate: Locate
) -> list[str]:
    """Return the sentences on the speed-ups of some rows.

    Args:
        cost: has the times to a target, if there is one.
        field: words for the rows, such as `of all`.
    """
    own = [row for row in rows if not row.baseline]
    sentences = _describe_range(own, speedup, "Highest speed-up over the best baseline", locate)
    if cost is None or not _rank(rows, cost):
        return [*sentences, f"Speed-ups are in time to {goal}."]
    # A speed-up may be highest where the baseline is worst, as at a learning rate that does not suit it.
    fastest = _rank(rows, cost)[0]
    if fastest.method != _rank(own, speedup)[0].method:
        return [*sentences, f"Fastest {field} to {goal}: {_describe_row(fastest, cost, locate)}."]
    seconds = format_value(cost.quantity, _read(fastest, cost))
    return [*sentences, f"It is the fastest {field} to {goal}: {seconds} {locate(fastest)}."]


def _describe_range(rows: Sequence[EstimateRow], column: Column, opening: str, locate: Locate) -> list[str]:
    """Return a sentence on the best row, and one on its method's worst row; nothing if no row has a value."""
    ranked = _rank(rows, column)
    if not ranked:
        return []
    sentences = [f"{opening}: {_describe_row(ranked[0], column, locate)}."]
    same_method = [row for row in rows if row.method == ranked[0].method]
    if lacking := [row for row in same_method if _read(row, column) is None]:
        others = f" and in {len(lacking) - 1} more cell{'s' * (len(lacking) > 2)}" if len(lacking) > 1 else ""
        sentences.append(f"It has no result {locate(lacking[0])}{others}.")
    elif len(same_method) > 1:
        worst = _rank(same_method, column)[-1]
        value = format_value(column.quantity, _read(worst, column))
        sentences.append(f"{_WORST} {value}, {locate(worst)}.")
    return sentences


def _read(row: EstimateRow, column: Column) -> float | None:
    return row.estimates.get(column.key, Estimate()).median


def _rank(rows: Sequence[EstimateRow], column: Column) -> list[EstimateRow]:
    """Return the rows that have a value in a column, the best first."""
    known = [row for row in rows if _read(row, column) is not None]
    return sorted(known, key=lambda row: _read(row, column) or 0.0, reverse=column.better == "higher")


def _describe_row(row: EstimateRow, column: Column, locate: Locate) -> str:
    value = format_value(column.quantity, _read(row, column))
    return f"{value}, by {format_name(row.method)} {locate(row)}"


def _locate(row: EstimateRow, keys: Sequence[str], folders: Sequence[Point]) -> str:
    """Return a row's values, as `at nodes=4, lr=0.1`, or its folder, as `in b`, if several keys tell folders apart.

    A key has only its last part, if that tells it apart.
    """
    if folders and len(keys) > 1:
        return f"in {to_printable(next(point.title for point in folders if point.values == row.values))}"
    ends = [key.rpartition(".")[2] for key in keys]
    shown = [end if ends.count(end) == 1 and not end.isdecimal() else key for key, end in zip(keys, ends, strict=True)]
    settings = map("=".join, zip(shown, format_values(row.values, [*keys]), strict=True))
    return f"at {to_printable(', '.join(settings))}"
