"""The verdict of a comparison: how the best decentralized method compares with DDP, and with the best baseline."""

import math

from decentral.experiment.report import tables
from decentral.experiment.report.columns import read_value, select_columns
from decentral.experiment.report.fairness import describe_differences, has_hardly_begun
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
from decentral.experiment.report.speedup_texts import describe_outcome
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, Speedup
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS
from decentral.experiment.results.speedups import find_best_baseline, find_ddp


def build_headline(comparison: Comparison) -> str:
    """Return the verdict: on DDP, on the best centralized method, on one node if it beats DDP, and on what differs.

    If nothing can be compared with them, the verdict says what the methods have reached.
    """
    if comparison.script:
        return describe_variants(comparison)
    decentralized = [method for method in tables.sort_methods(comparison) if not method.baseline]
    most_seeds = max((len(method.per_seed) for method in decentralized), default=0)
    decentralized = [method for method in decentralized if len(method.per_seed) == most_seeds]
    sentences = [_describe_result(comparison, decentralized)]
    if decentralized:
        sentences += [describe_differences(decentralized[0], rival) for rival in _list_rivals(comparison)]
    return " ".join(filter(None, sentences))


def _list_rivals(comparison: Comparison) -> list[MethodResult]:
    """List DDP and the best baseline, each once, without one that has hardly begun to learn."""
    best = find_best_baseline(
        comparison.methods, "rounds_to_target" if comparison.clock == "none" else "seconds_to_target"
    )
    rivals = {rival.name: rival for rival in (find_ddp(comparison.methods), best) if rival}
    return [rival for rival in rivals.values() if not has_hardly_begun(rival, comparison)]


def _describe_result(comparison: Comparison, decentralized: list[MethodResult]) -> str:
    """Return what the methods have reached, given the decentralized ones with the best first."""
    fastest = _find_fastest(comparison, comparison.methods)
    if fastest and fastest[0].rounds_to_target == 0:
        return f"The model meets {describe_target(comparison)} before any training; compare methods by a harder one."
    if decentralized and decentralized[0].speedup and decentralized[0].has_arrived:
        return _compare_times(decentralized[0], decentralized[0].speedup, comparison)
    if not fastest:
        return _describe_final_scores(comparison)
    if fastest_decentralized := _find_fastest(comparison, decentralized):
        return _compare_rounds(fastest_decentralized, comparison)
    seeds = _describe_partial_success(comparison, baseline=False)
    failure = f"No decentralized method reached {describe_target(comparison)}{seeds}."
    return f"{failure} The {_name_baselines(fastest)} took {_format_cost(fastest[0], comparison)}."


def _compare_times(method: MethodResult, over_best: Speedup, comparison: Comparison) -> str:
    """Return the verdict on the fastest decentralized method of a comparison that has a clock and a baseline."""
    baselines = {baseline.name: baseline for baseline in comparison.methods if baseline.baseline}

    def describe(speedup: Speedup, title: str = "") -> str:
        name = f"{title}{format_name(speedup.over)}"
        if speedup.median is None:
            return f"beats {name}, which did not reach it{_describe_missed_seeds(baselines[speedup.over])}"
        if has_hardly_begun(baselines[speedup.over], comparison):
            return f"{'is ahead of' if speedup.median > 1 else 'is behind'} {name}, which has hardly begun to learn"
        return describe_outcome(speedup, name)

    goal = "the same loss" if comparison.target is None else describe_target(comparison)
    subject = f"To reach {goal}, {format_name(method.name)}{_describe_lost_seeds(method)}"
    best = describe(over_best, "the best centralized method, ")
    if method.over_ddp is None:
        verdict = f"{subject} {best}. DDP was not run."
    elif method.over_ddp.over != over_best.over:
        verdict = f"{subject} {describe(method.over_ddp)}. It {best}."
    else:
        others = "did better" if len(baselines) > 1 else "was run"
        verdict = f"{subject} {describe(method.over_ddp)}. No other centralized method {others}."
    fewer, more = sorted((over_best, method.over_ddp or over_best), key=lambda speedup: speedup.pairs)
    if method.over_one_node and _beats_ddp(alone := baselines[method.over_one_node.over]):
        assert alone.over_ddp is not None
        verdict += f" One node that sends nothing beats {format_name(alone.over_ddp.over)} too"
        if alone.over_ddp.pairs < min(more.pairs, FEWEST_PAIRS):
            verdict += f" (at {alone.over_ddp.pairs} of the {more.pairs} seeds)"
        is_named = method.over_one_node.over == over_best.over
        verdict += "." if is_named else f"; {format_name(method.name)} {describe(method.over_one_node)}."
    if fewer.pairs < FEWEST_PAIRS:
        compared = "this comparison" if more.pairs < FEWEST_PAIRS else f"the comparison with {format_name(fewer.over)}"
        verdict += f" It takes {FEWEST_PAIRS} seeds to show a difference, and {compared} has {fewer.pairs}."
    return verdict


def _beats_ddp(method: MethodResult) -> bool:
    over_ddp = method.over_ddp
    return over_ddp is not None and method.has_arrived and (over_ddp.median is None or over_ddp.median > 1)


def _compare_rounds(fastest: list[MethodResult], comparison: Comparison) -> str:
    """Return the verdict on the fastest decentralized methods of a comparison that lacks a clock or a baseline."""

    def describe(baseline: MethodResult) -> str:
        if baseline.rounds_to_target is None:
            return f"did not reach it{_describe_missed_seeds(baseline)}"
        return f"took {_format_cost(baseline, comparison)}"

    success = f"{_join_names(fastest)} reached {describe_target(comparison)} in {_format_cost(fastest[0], comparison)}"
    best = find_best_baseline(comparison.methods, "rounds_to_target")
    if best is None:
        return f"{success}. No centralized method was run."
    ddp = find_ddp(comparison.methods)
    if ddp is not None and ddp is not best:
        success += f", and {format_name(ddp.name)} {describe(ddp)}"
    return f"{success}. The best centralized method, {format_name(best.name)}, {describe(best)}."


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
    return text + _describe_lost_seeds(method)


def _describe_lost_seeds(method: MethodResult) -> str:
    """Count the seeds that failed or missed the target, such as ` (1 of 6 seeds diverged)`; empty if none did."""
    missed = len([run for run in method.per_seed if not (run.failure or run.rounds_to_target or run.efficiency)])
    misses = f"{NOT_REACHED} by {missed} of {len(method.per_seed)} seeds" if missed else ""
    notes = ", ".join(note for note in (describe_failures(method), misses) if note)
    return f" ({notes})" if notes else ""


def _describe_missed_seeds(method: MethodResult) -> str:
    """Count the seeds that missed the target, such as ` in 2 of 3 seeds`; empty if all did."""
    missing = count_missing(method, "rounds_to_target").total()
    seeds = len(method.per_seed)
    return f" in {missing} of {seeds} seeds" if missing < seeds else ""


def _describe_final_scores(comparison: Comparison) -> str:
    """Return the verdict on a comparison in which no method reached a target: name the best final score."""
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
