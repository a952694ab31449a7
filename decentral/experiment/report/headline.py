"""The verdict of a comparison: how the best decentralized method does, by the measure that the experiment asks for.

With a target, or with a budget and a limit, that is the time, against DDP and against the best baseline. Otherwise it
is the main score of `columns.select_scores` at the end. An answer has at most three short sentences.
"""

import math
from collections.abc import Sequence

from decentral.experiment.report import tables
from decentral.experiment.report.caveats import list_caveats, list_rivals
from decentral.experiment.report.columns import Column, read_value, select_columns, select_scores
from decentral.experiment.report.fairness import has_hardly_begun
from decentral.experiment.report.missing_values import count_missing
from decentral.experiment.report.quantities import (
    format_name,
    format_value,
    in_loss,
    in_percent,
    in_rounds,
    in_seconds,
    to_printable,
)
from decentral.experiment.report.scopes import CLOCKS
from decentral.experiment.report.script_texts import describe_script_target, describe_variants
from decentral.experiment.report.speedup_texts import describe_outcome
from decentral.experiment.report.verdict import Caveat, Verdict
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, Speedup

_FURTHER_RESULTS = {
    "final_sharpness": (min, "{name} ends in the flattest minimum, of sharpness {value}."),
    "steps_per_second": (max, "{name} takes the most steps per second: {value}."),
    "bytes_per_node": (min, "{name} sends the least, {value} per node, and ends at {score}."),
}
"""What else an experiment without a target may be about, in this order: how the best value is found, and a sentence."""
_NOTABLE_FACTOR = 2
"""A method is named for its bytes if the best one sends so many times as much."""


def build_verdict(comparison: Comparison) -> Verdict:
    """Return the verdict on a comparison of methods, or of the variants of a script."""
    names = [format_name(method.name) for method in comparison.methods]
    names += [to_printable(comparison.metric.name)] if comparison.metric else []
    if comparison.script:
        notes = [Caveat("conditions of the runs", to_printable(note)) for note in comparison.script.notes]
        return Verdict(describe_variants(comparison), notes, names)
    decentralized = [method for method in tables.sort_methods(comparison) if not method.baseline]
    most_seeds = max((len(method.per_seed) for method in decentralized), default=0)
    decentralized = [method for method in decentralized if len(method.per_seed) == most_seeds]
    if any(method.rounds_to_target == 0 for method in comparison.methods):
        sentence = f"The model reaches {describe_target(comparison)} before any training."
        return Verdict([sentence, "Set a harder target."], names=names)
    rivals = list_rivals(comparison)
    best = decentralized[0] if decentralized else None
    if best and best.speedup and best.has_arrived:
        sentences = _compare_times(best, best.speedup, comparison)
    elif any(tables.cost_to_target(method, comparison) < math.inf for method in comparison.methods):
        sentences = _compare_costs(decentralized, rivals, comparison)
    else:
        column = select_scores(comparison)[0]
        baselines = _rank([method for method in comparison.methods if method.baseline], column)[:1]
        ranked = _rank(decentralized, column)
        sentences = _compare_scores(ranked, baselines, comparison)
        best = ranked[0] if ranked else best
        rivals = [*{rival.name: rival for rival in (*rivals[:1], *baselines)}.values()]
    return Verdict(sentences, list_caveats(comparison, best, rivals) if best else [], names)


def describe_target(comparison: Comparison) -> str:
    """Describe the target, such as `the target of 95.0% test accuracy`."""
    return "no target" if comparison.target is None else f"the target of {describe_goal(comparison)}"


def describe_goal(comparison: Comparison) -> str:
    """Describe what methods are timed to: the target, such as `95.0% test accuracy`, or else `the same loss`."""
    if comparison.target is None:
        return "the same loss"
    if comparison.script:
        return describe_script_target(comparison)
    if comparison.score == "metric" and comparison.metric is not None:
        return f"{to_printable(comparison.metric.name)} {format_value(in_loss, comparison.target)}"
    if comparison.score == "accuracy":
        return f"{format_value(in_percent, comparison.target)} test accuracy"
    return f"test loss {format_value(in_loss, comparison.target)}"


def _compare_times(method: MethodResult, over_best: Speedup, comparison: Comparison) -> list[str]:
    """Return the sentences on the fastest decentralized method of a comparison that has a clock and a baseline."""
    baselines = {baseline.name: baseline for baseline in comparison.methods if baseline.baseline}

    def describe(speedup: Speedup, title: str = "") -> str:
        name = f"{title}{format_name(speedup.over)}"
        if speedup.median is None:
            return f"It beats {name}, which {_describe_miss(baselines[speedup.over])}."
        if has_hardly_begun(baselines[speedup.over], comparison):
            place = "ahead of" if speedup.median > 1 else "behind"
            return f"It is {place} {name}, which has barely started to learn."
        return f"It {describe_outcome(speedup, name)}."

    opening = f"Fastest to {describe_goal(comparison)}, excluding baselines: {format_name(method.name)}."
    best = describe(over_best, "the best baseline, ")
    if method.over_ddp is None:
        return [opening, best]
    if method.over_ddp.over != over_best.over:
        return [opening, describe(method.over_ddp), best]
    return [opening, describe(over_best), f"No other baseline {'did better' if len(baselines) > 1 else 'was run'}."]


def _compare_costs(decentralized: list[MethodResult], rivals: list[MethodResult], comparison: Comparison) -> list[str]:
    """Return the sentences on a target that was reached, if there is no speed-up to give.

    Args:
        decentralized: the fastest first.
        rivals: DDP and the best baseline, which comes last.
    """

    def describe(baseline: MethodResult) -> str:
        has_missed = baseline.rounds_to_target is None
        return _describe_miss(baseline) if has_missed else f"took {_format_cost(baseline, comparison)}"

    costs = [tables.cost_to_target(method, comparison) for method in decentralized]
    fastest = [method for method, cost in zip(decentralized, costs, strict=True) if cost == costs[0] < math.inf]
    goal = describe_goal(comparison)
    if fastest:
        opening = f"{_join_names(fastest)} reached {goal} in {_format_cost(fastest[0], comparison)}."
    else:
        opening = f"No decentralized method reached {goal}{_describe_partial_success(decentralized)}."
    if not rivals:
        return [opening, "No baseline was run."]
    *others, best = rivals
    sentences = [f"{format_name(ddp.name)} {describe(ddp)}." for ddp in others]
    return [opening, *sentences, f"The best baseline, {format_name(best.name)}, {describe(best)}."]


def _compare_scores(ranked: list[MethodResult], baselines: list[MethodResult], comparison: Comparison) -> list[str]:
    """Return the sentences on the main score at the end, if there is no target or no method has reached it.

    Args:
        ranked: the decentralized methods that have a score, the best first.
        baselines: the baseline with the best score, if any has one.
    """
    column = select_scores(comparison)[0]
    sentences = []
    if comparison.target is not None:
        seeds = _describe_partial_success(comparison.methods)
        sentences.append(f"No method reached {describe_goal(comparison)}{seeds}.")
    if ranked:
        score = _format_score(ranked[0], column)
        winners = _join_names([method for method in ranked if _format_score(method, column) == score])
        sentences.append(f"Best {column.noun} {_describe_end(comparison)}: {score}, by {winners}.")
    else:
        sentences.append("No decentralized method finished." if baselines else "No run finished.")
    if baselines:
        name, score = format_name(baselines[0].name), _format_score(baselines[0], column)
        sentences.append(f"The best baseline, {name}, ends at {score if ranked else f'{column.noun} {score}'}.")
    sentences += _describe_further_result(ranked, comparison)[:1]
    if ranked and _format_score(ranked[-1], column) != _format_score(ranked[0], column):
        name, score = format_name(ranked[-1].name), _format_score(ranked[-1], column)
        sentences.append(f"The worst, {name}, ends at {score}.")
    return sentences[:3]


def _describe_further_result(ranked: list[MethodResult], comparison: Comparison) -> list[str]:
    """Return a sentence on each of `_FURTHER_RESULTS` that the table has, and in which the methods differ."""
    columns = {column.key: column for column in select_columns(comparison)}
    sentences = []
    for key, (choose, sentence) in _FURTHER_RESULTS.items():
        methods = comparison.methods if key == "final_sharpness" else ranked
        values = {method.name: value for method in methods if key in columns and (value := getattr(method, key))}
        if len(set(values.values())) < 2:
            continue
        if key != "bytes_per_node" or values.get(ranked[0].name, 0) > _NOTABLE_FACTOR * min(values.values()):
            method = next(each for each in methods if values.get(each.name) == choose(values.values()))
            value = _format_score(method, columns[key])
            score = _format_score(method, select_scores(comparison)[0])
            sentences.append(sentence.format(name=format_name(method.name), value=value, score=score))
    return sentences


def _rank(methods: Sequence[MethodResult], column: Column) -> list[MethodResult]:
    """Return the methods that have a value in a column, the best first."""
    known = [method for method in methods if read_value(method, column) is not None]
    return sorted(known, key=lambda method: read_value(method, column) or 0.0, reverse=column.better == "higher")


def _describe_end(comparison: Comparison) -> str:
    if comparison.budget_s:
        return f"after {format_value(in_seconds, comparison.budget_s)}"
    if any(method.staleness_counts for method in comparison.methods):  # an asynchronous method has no rounds
        return "at the end"
    return f"after {comparison.rounds:,} rounds"


def _join_names(methods: Sequence[MethodResult]) -> str:
    """Join the names of methods as `a and b`, or as `a and 2 others`."""
    first, *others = (format_name(method.name) for method in methods)
    return f"{first} and {len(others)} others" if len(others) > 1 else " and ".join([first, *others])


def _describe_partial_success(methods: Sequence[MethodResult]) -> str:
    """Return ` in most of its seeds` if one of some methods reached the target at some seed, and else nothing."""
    has_success = any(run.rounds_to_target is not None for method in methods for run in method.per_seed)
    return " in most of its seeds" if has_success else ""


def _format_score(method: MethodResult, column: Column) -> str:
    return format_value(column.quantity, read_value(method, column))


def _format_cost(method: MethodResult, comparison: Comparison) -> str:
    """Format a method's seconds to the target with their clock, or without a clock its rounds."""
    if comparison.clock == "none":
        return f"{format_value(in_rounds, method.rounds_to_target)} rounds"
    return f"{format_value(in_seconds, method.seconds_to_target)} of {CLOCKS[comparison.clock]}"


def _describe_miss(method: MethodResult) -> str:
    """Say that a method did not reach the target, and in how many seeds unless in all."""
    missing = count_missing(method, "rounds_to_target").total()
    seeds = len(method.per_seed)
    return f"did not reach it in {missing} of {seeds} seeds" if missing < seeds else "did not reach it"
