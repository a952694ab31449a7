"""The verdict of a sweep, or of several comparisons: where a method beats its baselines, and which is best of all.

The methods of all points form one contest, which `headline.py` puts into words as it does for a single comparison.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import NamedTuple

from decentral.experiment.report.estimates import EstimateRow, EstimateTable
from decentral.experiment.report.fairness import has_hardly_begun
from decentral.experiment.report.grids import format_values
from decentral.experiment.report.headline import (
    build_verdict,
    describe_goal,
    describe_measure,
    describe_standings,
    rank_own_methods,
)
from decentral.experiment.report.outcomes import COSTS, describe_outcome
from decentral.experiment.report.quantities import format_name, to_printable
from decentral.experiment.report.standings import TIME, Standings, select_credible, select_measure
from decentral.experiment.report.verdict import MOMENTUM, UNTUNED, Caveat, Verdict
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.contest import LEVEL, SIDE_LEVEL
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.obstacles import list_obstacles
from decentral.experiment.results.pooling import Point


class _Entry(NamedTuple):
    """A method at one point, and its name with the point's values, such as `dsgd at nodes=4`."""

    comparison: Comparison
    method: MethodResult
    name: str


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
        return replace(verdicts[points[0].title], caveats=caveats)
    locate = partial(_locate, keys=table.list_varying_keys(), folders=() if is_sweep else points)
    rows = [row for row in table.rows if not row.is_limit]
    methods = [(point.comparison, method) for point in points for method in point.comparison.methods]
    entries = [
        _Entry(*pair, f"{format_name(row.method)} {locate(row)}") for pair, row in zip(methods, rows, strict=True)
    ]
    names = {name for row in rows for name in (format_name(row.method), locate(row))}
    names |= {name for verdict in verdicts.values() for name in verdict.names}
    whole = _join(entries)
    if whole is not None:
        caveats += _list_further_caveats(whole, caveats)
    if obstacles := list_obstacles([entry.method for entry in entries]):
        return Verdict([f"No difference shown in the {len(points)} comparisons.", *obstacles], caveats, sorted(names))
    within = _describe_speedups(points, entries)
    has_rivals = any(len(point.comparison.methods) > 1 for point in points)
    across = _describe_whole(points, whole, SIDE_LEVEL if has_rivals else LEVEL)
    sentences = [*within, *across[:1]] if within else across
    return Verdict(sentences, caveats, sorted(names), optional=within[1:])


def _join(entries: Sequence[_Entry]) -> Comparison | None:
    """Return one comparison of the methods of all points; None if the points do not have one goal and one clock."""
    comparisons = [entry.comparison for entry in entries]
    if len({(describe_goal(each), each.score, each.clock) for each in comparisons}) > 1:
        return None
    # Speed-ups and efficiencies refer to each point's own baselines, so they do not compare points.
    plain = {"speedup": None, "over_ddp": None, "over_one_node": None, "over_limit": None}
    distinct: dict[object, MethodResult] = {}
    for _, method, name in entries:
        # A baseline that no swept key affects has the same runs at each point.
        runs = [run.model_copy(update={"efficiency": None}) for run in method.per_seed]
        results = tuple((run.seed, run.final_test_loss, run.seconds) for run in runs)
        key = (method.name, results) if method.baseline else name
        distinct.setdefault(key, method.model_copy(update=plain | {"name": name, "per_seed": runs}))
    return comparisons[0].model_copy(update={"methods": [*distinct.values()], "limit": None})


def _list_further_caveats(whole: Comparison, known: Sequence[Caveat]) -> list[Caveat]:
    """Return what only the comparison across points shows: that nothing was tuned, or only one side has momentum."""
    topics = {UNTUNED, MOMENTUM} - {caveat.topic for caveat in known}
    return [caveat for caveat in build_verdict(whole).caveats if caveat.topic in topics]


def _describe_whole(points: Sequence[Point], whole: Comparison | None, level: float) -> list[str]:
    """Return the sentences on the methods of all points together, if they differ by more than chance at `level`."""
    data = [{key: value for key, value in point.settings.items() if key.startswith("data.")} for point in points]
    if whole is None or any(each != data[0] for each in data):
        return ["The comparisons differ in their data, target or clock, so they are not ranked."]
    standings = Standings(whole.methods, select_measure(whole))
    has_one_length = len({(point.comparison.rounds, point.comparison.budget_s) for point in points}) == 1
    measure = describe_measure(standings.column, whole)
    if standings.contest.chance > level:
        sentences = [f"No difference shown in {measure} across the comparisons."]
    else:
        rivals = sorted((method for method in whole.methods if method.baseline), key=standings.read_median)[:1]
        sentences = describe_standings(standings, rank_own_methods(standings), rivals, whole)
    if has_one_length or standings.column.key in COSTS:
        return sentences
    return [sentence.replace(measure, f"final {standings.column.noun}") for sentence in sentences]


def _describe_speedups(points: Sequence[Point], entries: Sequence[_Entry]) -> list[str]:
    """Return the sentences on the speed-ups over each point's best baseline; nothing if there are none."""
    # A single node does not communicate, so its speed-up over a baseline says nothing about a method.
    compared = [entry for entry in entries if entry.comparison.nodes > 1 and not entry.method.baseline]
    compared = [entry for entry in compared if entry.method.speedup is not None]
    if not compared:
        return []
    comparisons = [point.comparison for point in points]
    credible = {
        id(each) for each, is_credible in zip(comparisons, select_credible(comparisons), strict=True) if is_credible
    }
    firsts: dict[int, _Entry] = {}  # of each point, the method with the highest speed-up
    for entry in sorted(compared, key=_read_speedup, reverse=True):
        firsts.setdefault(id(entry.comparison), entry)
    shown = [entry for key, entry in firsts.items() if key in credible]
    wins = [entry for entry in shown if entry.method.speedup and entry.method.speedup.finding == "faster"]
    losses = [entry for entry in shown if entry.method.speedup and entry.method.speedup.finding == "slower"]
    if not wins and not losses:
        return ["No comparison shows a difference from its best baseline."]
    comparison, method, name = (wins or losses)[0]
    assert method.speedup is not None
    rival = next(each for each in comparison.methods if each.name == method.speedup.over)
    outcome = describe_outcome(Standings(comparison.methods, TIME), method, rival, "the best baseline there")
    if wins and has_hardly_begun(rival, comparison):
        outcome = "is ahead of the best baseline there, which has barely started to learn"
    total = f"{len(firsts)} comparison{'s' * (len(firsts) > 1)}"
    tally = f"Decentralized methods win {len(wins)} of {total}, and baselines {len(losses)}."
    return [f"{name} {outcome}.", tally]


def _read_speedup(entry: _Entry) -> float:
    """Return the median speed-up; it is infinite where only the baseline has missed the target."""
    speedup = entry.method.speedup
    return inf if speedup is None or speedup.median is None else speedup.median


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
