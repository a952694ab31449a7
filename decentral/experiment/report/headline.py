"""The first sentence of a report: which method reached the target first, and how it compares with the baseline."""

import math

from decentral.experiment.report import tables
from decentral.experiment.report.columns import read_value, select_columns
from decentral.experiment.report.missing_values import NOT_REACHED, count_missing, describe_failures
from decentral.experiment.report.quantities import (
    format_name,
    format_value,
    in_loss,
    in_percent,
    in_rounds,
    in_seconds,
    to_printable,
)
from decentral.experiment.report.script_texts import describe_script_target, describe_variants
from decentral.experiment.report.speedup_texts import describe_speedup
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.speedups import find_best_baseline


def build_headline(comparison: Comparison) -> str:
    """Name the method that reached the target first, and compare it with the best baseline."""
    if comparison.script:
        return describe_variants(comparison)
    fastest = _find_fastest(comparison, comparison.methods)
    fastest_decentralized = _find_fastest(comparison, [method for method in comparison.methods if not method.baseline])
    with_speedup = [
        method for method in tables.sort_methods(comparison) if not method.baseline and method.speedup_vs_best
    ]
    if comparison.target is None and with_speedup:
        best = with_speedup[0]
        return f"{format_name(best.name)} gets to the same loss {describe_speedup(best, leads_with_finding=False)}."
    if not fastest:
        return _describe_final_scores(comparison)
    if fastest[0].rounds_to_target == 0:
        return f"The model meets {describe_target(comparison)} before any training; compare methods by a harder one."
    opening = f"reached {describe_target(comparison)} first, in {_format_cost(fastest[0], comparison)}"
    if fastest[0] in fastest_decentralized:
        return f"{_join_names(fastest)} {opening}: {_compare_with_best_baseline(fastest[0], comparison)}."
    opening = f"The {_name_baselines(fastest)} {opening}"
    if not fastest_decentralized:
        return f"{opening}; no decentralized method reached it{_describe_partial_success(comparison, baseline=False)}."
    cost = _format_cost(fastest_decentralized[0], comparison)
    behind = f"the fastest decentralized method, {_join_names(fastest_decentralized)}, took {cost}"
    return f"{opening}; {behind}: {_compare_with_best_baseline(fastest_decentralized[0], comparison)}."


def describe_target(comparison: Comparison) -> str:
    """Describe the target, such as `the target of 95.0% test accuracy`."""
    if comparison.target is None:
        return "no target"
    score = describe_script_target(comparison) if comparison.script else _format_score(comparison, comparison.target)
    return f"the target of {score}"


def _find_fastest(comparison: Comparison, methods: list[MethodResult]) -> list[MethodResult]:
    """Return the methods with the lowest cost of reaching the target, decentralized ones first."""
    lowest_cost = min((tables.cost_to_target(method, comparison) for method in methods), default=math.inf)
    fastest = [method for method in methods if tables.cost_to_target(method, comparison) == lowest_cost < math.inf]
    return sorted(fastest, key=lambda method: method.baseline)


def _join_names(methods: list[MethodResult]) -> str:
    """Join the names of methods as `a, b and c`."""
    *others, last = (format_name(method.name) for method in methods)
    return f"{', '.join(others)} and {last}" if others else last


def _name_baselines(methods: list[MethodResult]) -> str:
    return f"centralized baseline{'s' if len(methods) > 1 else ''} {_join_names(methods)}"


def _describe_partial_success(comparison: Comparison, *, baseline: bool | None = None) -> str:
    """Return ` in more than half of its seeds` if a method reached the target at some seed, and else nothing.

    Args:
        baseline: True to consider only the baselines, False only the other methods, None all.
    """
    selected = [method for method in comparison.methods if baseline is None or method.baseline == baseline]
    has_success = any(run.rounds_to_target is not None for method in selected for run in method.per_seed)
    return " in more than half of its seeds" if has_success else ""


def _format_score(comparison: Comparison, value: float, *, is_metric: bool = False) -> str:
    """Format a value of the main score with its name, or with `is_metric` a value of the user's own score."""
    if (is_metric or comparison.score == "metric") and comparison.metric is not None:
        return f"{to_printable(comparison.metric.name)} {format_value(in_loss, value)}"
    text = f"{format_value(in_percent, value)} test accuracy"
    return text if comparison.score == "accuracy" else f"test loss {format_value(in_loss, value)}"


def _format_cost(method: MethodResult, comparison: Comparison) -> str:
    """Format a method's seconds or rounds to the target, and in brackets the seeds that failed or missed it."""
    timed = comparison.clock != "none"
    seconds = method.seconds_to_target
    rounds = method.rounds_to_target
    text = format_value(in_seconds, seconds) if timed else f"{format_value(in_rounds, rounds)} rounds"
    missing = count_missing(method, "rounds_to_target").total()
    seeds = len(method.per_seed)
    finished_short = missing - sum(run.failure is not None for run in method.per_seed)
    missed = f"{NOT_REACHED} by {finished_short} of {seeds} seeds" if finished_short else ""
    notes = ", ".join(note for note in (describe_failures(method), missed) if note)
    return f"{text} ({notes})" if notes else text


def _compare_with_best_baseline(method: MethodResult, comparison: Comparison) -> str:
    """Return the clause that compares a method that reached the target with the best baseline."""
    timed = comparison.clock != "none"
    best = find_best_baseline(comparison.methods, "seconds_to_target" if timed else "rounds_to_target")
    if best is None:
        return "no centralized method was run"
    name = f"the best centralized method, {format_name(best.name)},"
    if best.rounds_to_target is None:
        return f"{name} did not reach it{_describe_missed_seeds(best)}"
    return describe_speedup(method) if timed else f"{name} took {_format_cost(best, comparison)}"


def _describe_missed_seeds(method: MethodResult) -> str:
    """Count the seeds that missed the target, such as ` in 2 of 3 seeds`; empty if all did."""
    missing = count_missing(method, "rounds_to_target").total()
    seeds = len(method.per_seed)
    return f" in {missing} of {seeds} seeds" if missing < seeds else ""


def _describe_final_scores(comparison: Comparison) -> str:
    """Return the headline for a comparison in which no method reached a target: name the best final score."""
    column = select_columns(comparison)[0]
    opening = "No target was set"
    if comparison.target is not None:
        opening = f"No method reached {describe_target(comparison)}{_describe_partial_success(comparison)}"
    scores = [read_value(method, column) for method in comparison.methods]
    known = [score for score in scores if score is not None]
    if not known:
        return f"{opening}, and no run finished."
    best = max(known) if column.better == "higher" else min(known)
    winners = [method for method in comparison.methods if read_value(method, column) == best]
    winners.sort(key=lambda method: method.baseline)
    name = f"the {_name_baselines(winners)}" if winners[0].baseline else _join_names(winners)
    if comparison.budget_s:
        when = f"after {format_value(in_seconds, comparison.budget_s)}"
    elif any(method.staleness_counts for method in comparison.methods):  # an asynchronous method has no rounds
        when = "at the end of all runs"
    else:
        when = f"after {comparison.rounds:,} rounds"
    best_score = _format_score(comparison, best, is_metric=column.key == "final_metric")
    return f"{opening}; {when} {name} {'was' if len(winners) == 1 else 'were'} best, with {best_score}."
