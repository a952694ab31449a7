"""The first sentence of a report: the first method at the target, and its speed-up over centralized training."""

import math

from decentral.experiment.report import tables
from decentral.experiment.report.missing_values import NOT_REACHED, TARGET_FIELDS, count_missing, describe_failures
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
    first = _leaders(comparison, comparison.methods)
    gossip = _leaders(comparison, [method for method in comparison.methods if not method.baseline])
    rated = [method for method in tables.sort_methods(comparison) if not method.baseline and method.speedup_vs_best]
    if comparison.target is None and rated:
        return f"{_names(rated[:1])} gets to the same loss {describe_speedup(rated[0], leads_with_finding=False)}."
    if not first:
        return _describe_final_scores(comparison)
    if first[0].rounds_to_target == 0:
        return f"The model meets {describe_target(comparison)} before any training; compare methods by a harder one."
    opening = f"reached {describe_target(comparison)} first, in {_cost(first[0], comparison)}"
    if first[0] in gossip:
        return f"{_names(first)} {opening}: {_compare_with_best_baseline(first[0], comparison)}."
    opening = f"The {_centralized(first)} {opening}"
    if not gossip:
        return f"{opening}; no decentralized method reached it{_describe_partial_success(comparison, baseline=False)}."
    behind = f"the fastest decentralized method, {_names(gossip)}, took {_cost(gossip[0], comparison)}"
    return f"{opening}; {behind}: {_compare_with_best_baseline(gossip[0], comparison)}."


def describe_target(comparison: Comparison) -> str:
    """Describe the target, such as `the target of 95.0% test accuracy`."""
    if comparison.target is None:
        return "no target"
    score = describe_script_target(comparison) if comparison.script else _score(comparison, comparison.target)
    return f"the target of {score}"


def _leaders(comparison: Comparison, methods: list[MethodResult]) -> list[MethodResult]:
    """Return the methods with the lowest cost of reaching the target, decentralized ones first."""
    least = min((tables.cost_to_target(method, comparison) for method in methods), default=math.inf)
    found = [method for method in methods if tables.cost_to_target(method, comparison) == least < math.inf]
    return sorted(found, key=lambda method: method.baseline)


def _names(methods: list[MethodResult]) -> str:
    *others, last = (format_name(method.name) for method in methods)
    return f"{', '.join(others)} and {last}" if others else last


def _centralized(methods: list[MethodResult]) -> str:
    return f"centralized baseline{'s' if len(methods) > 1 else ''} {_names(methods)}"


def _describe_partial_success(comparison: Comparison, *, baseline: bool | None = None) -> str:
    """Return ` in more than half of its seeds` if a selected method reached the target at some seed; else empty."""
    selected = [method for method in comparison.methods if baseline in (None, method.baseline)]
    some = any(run.rounds_to_target is not None for method in selected for run in method.per_seed)
    return " in more than half of its seeds" if some else ""


def _score(comparison: Comparison, value: float, *, is_metric: bool = False) -> str:
    if (is_metric or comparison.score == "metric") and comparison.metric is not None:
        return f"{to_printable(comparison.metric.name)} {format_value(in_loss, value)}"
    text = f"{format_value(in_percent, value)} test accuracy"
    return text if comparison.score == "accuracy" else f"test loss {format_value(in_loss, value)}"


def _cost(method: MethodResult, comparison: Comparison) -> str:
    timed = comparison.clock != "none"
    seconds = method.seconds_to_target
    rounds = method.rounds_to_target
    text = format_value(in_seconds, seconds) if timed else f"{format_value(in_rounds, rounds)} rounds"
    missing = count_missing(method, TARGET_FIELDS[0]).total()
    seeds = len(method.per_seed)
    slow = missing - sum(run.failure is not None for run in method.per_seed)
    missed = f"{NOT_REACHED} by {slow} of {seeds} seeds" if slow else ""
    notes = ", ".join(note for note in (describe_failures(method), missed) if note)
    return f"{text} ({notes})" if notes else text


def _compare_with_best_baseline(method: MethodResult, comparison: Comparison) -> str:
    timed = comparison.clock != "none"
    best = find_best_baseline(comparison.methods, "seconds_to_target" if timed else "rounds_to_target")
    if best is None:
        return "no centralized method was run"
    name = f"the best centralized method, {format_name(best.name)},"
    if best.rounds_to_target is None:
        return f"{name} did not reach it{_share_of_seeds(best)}"
    return describe_speedup(method) if timed else f"{name} took {_cost(best, comparison)}"


def _share_of_seeds(method: MethodResult) -> str:
    """Count the seeds that missed the target, such as ` in 2 of 3 seeds`; empty if all did."""
    missing = count_missing(method, TARGET_FIELDS[0]).total()
    seeds = len(method.per_seed)
    return f" in {missing} of {seeds} seeds" if missing < seeds else ""


def _describe_final_scores(comparison: Comparison) -> str:
    column = tables.select_columns(comparison)[0]
    known = [(found, m) for m in comparison.methods if (found := tables.read_value(m, column)) is not None]
    opening = "No target was set"
    if comparison.target is not None:
        opening = f"No method reached {describe_target(comparison)}{_describe_partial_success(comparison)}"
    if not known:
        return f"{opening}, and no run finished."
    best = (max if column.better == "higher" else min)(found for found, _ in known)
    winners = sorted((method for found, method in known if found == best), key=lambda method: method.baseline)
    name = f"the {_centralized(winners)}" if winners[0].baseline else _names(winners)
    is_asynchronous = any(method.staleness_counts for method in comparison.methods)
    when = "at the end of all runs" if is_asynchronous else f"after {comparison.rounds:,} rounds"
    when = f"after {format_value(in_seconds, comparison.budget_s)}" if comparison.budget_s else when
    score = _score(comparison, best, is_metric=column.key == "final_metric")
    return f"{opening}; {when} {name} {'was' if len(winners) == 1 else 'were'} best, with {score}."
