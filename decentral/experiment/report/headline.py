"""The verdict of a comparison: how the best decentralized method does, by the measure that the experiment asks for.

With a target, or with a budget and a limit, that is the time, against DDP and against the best baseline. Otherwise it
is the main score of `columns.select_scores` at the end. An answer has at most three short sentences. It names a winner
only where `standings.py` shows one, and none if `obstacles.py` finds a reason to doubt the runs.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Literal

from decentral.experiment.report.columns import Column, read_value, select_columns
from decentral.experiment.report.fairness import describe_differences, describe_lone_momentum, has_hardly_begun
from decentral.experiment.report.missing_values import NOT_REACHED, describe_failures
from decentral.experiment.report.outcomes import COSTS, describe_lead, describe_outcome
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
from decentral.experiment.report.script_texts import describe_script_target
from decentral.experiment.report.standings import ROUNDS, TIME, Standings, find_best, select_measure
from decentral.experiment.report.verdict import MOMENTUM, UNTUNED, Caveat, Verdict
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.obstacles import list_obstacles
from decentral.experiment.results.speedups import find_best_baseline, find_ddp, find_one_node

_MOST_SENTENCES = 3
_BARELY_STARTED = "which has barely started to learn."
_FURTHER_RESULTS: dict[str, tuple[Literal["higher", "lower"], str]] = {
    "final_sharpness": ("lower", "{name} ends in the flattest minimum ({lead})."),
    "steps_per_second": ("higher", "{name} takes the most steps per second ({lead})."),
    "bytes_per_node": ("lower", "{name} sends the least ({lead})."),
}
"""What else an experiment without a target may be about, in this order: which values are better, and a sentence."""


def build_verdict(comparison: Comparison) -> Verdict:
    """Return the verdict on a comparison of methods, or of the variants of a script."""
    names = [format_name(method.name) for method in comparison.methods]
    names += [to_printable(comparison.metric.name)] if comparison.metric else []
    if any(method.rounds_to_target == 0 for method in comparison.methods):
        sentence = f"The model reaches {describe_target(comparison)} before any training."
        return Verdict([sentence, "Set a harder target."], names=names)
    standings = Standings(comparison.methods, select_measure(comparison))
    own = rank_own_methods(standings)
    rivals = _choose_rivals(standings, comparison)
    pairs = [(own[0], other) for other in (*own[1:], *rivals)] if own else []
    caveats = list_caveats(comparison, own[0], rivals or own[1:2]) if own else []
    sentences = _describe_failure(standings, comparison)
    if sentences and (comparison.script or math.inf == min(map(standings.read_median, comparison.methods))):
        return Verdict(sentences, caveats, names)
    if len(comparison.methods) > 1 and (obstacles := list_obstacles(comparison.methods)):
        doubt = f"No difference shown in {describe_measure(standings.column, comparison)}."
        return Verdict([*sentences, doubt, *obstacles], caveats, names, optional=sentences)
    if comparison.script:
        sentences = _describe_variants(standings, own, rivals, comparison)
        pairs = [(method, rival) for method in own for rival in rivals]
    else:
        sentences += describe_standings(standings, own, rivals, comparison)
    further = [] if standings.column.key in COSTS else _describe_further_result(comparison)
    has_winner = bool(further) or any(standings.beats(*pair) or standings.beats(*pair[::-1]) for pair in pairs)
    # The table's caption says so too, and a later sentence has a baseline that says more.
    optional = [each for each in sentences[:-1] if each.startswith("It ") and each.endswith(_BARELY_STARTED)]
    return Verdict([*sentences, *further][:_MOST_SENTENCES], caveats, names, optional, has_winner)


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


def describe_measure(column: Column, comparison: Comparison) -> str:
    """Describe what decides a comparison, such as `time to 95.0% test accuracy` or `accuracy after 300 rounds`."""
    if column.key not in COSTS:
        return f"{column.noun} {_describe_end(comparison)}"
    if comparison.script and comparison.target is None:
        return "time per step"
    return f"{'rounds' if column.key == ROUNDS.key else 'time'} to {describe_goal(comparison)}"


def rank_own_methods(standings: Standings) -> list[MethodResult]:
    """Return the methods that are no baselines and have the most seeds: the leader, if any, then by their medians."""
    own = [method for method in standings.methods if not method.baseline]
    most_seeds = max((len(method.per_seed) for method in own), default=0)
    own = [method for method in own if len(method.per_seed) == most_seeds]
    leader = standings.find_leader(own)
    return sorted(own, key=lambda method: (method is not leader, standings.read_median(method)))


def _choose_rivals(standings: Standings, comparison: Comparison) -> list[MethodResult]:
    """Return the baselines to compare with: DDP if time decides, and last the one with the best median."""
    if standings.column.key in COSTS:
        return list_rivals(comparison)
    return sorted((method for method in comparison.methods if method.baseline), key=standings.read_median)[:1]


def _describe_failure(standings: Standings, comparison: Comparison) -> list[str]:
    """Return a sentence if no method has reached the target, or there are no results to compare; else nothing."""
    methods = comparison.methods
    if comparison.script:
        finished = [method for method in methods if method.per_seed[0].failure is None]
        if len(finished) < 2:
            who = f"Only {format_name(finished[0].name)}" if finished else "No variant"
            return [f"{who} has finished a run, so there is nothing to compare."]
        return [] if any(method.speedup for method in methods) else [f"No variant reaches {describe_goal(comparison)}."]
    if min(map(standings.read_median, methods)) == math.inf:
        has_finished = any(run.failure is None for method in methods for run in method.per_seed)
        return ["No method finished in most of its seeds." if has_finished else "No run finished."]
    if comparison.target is not None and standings.column.key not in COSTS:
        return [f"No method reached {describe_goal(comparison)}{_describe_partial_success(methods)}."]
    return []


def describe_standings(
    standings: Standings, own: Sequence[MethodResult], rivals: Sequence[MethodResult], comparison: Comparison
) -> list[str]:
    """Return a sentence on the decentralized methods, and one on how the first of them does against each rival.

    Args:
        own: as `rank_own_methods` returns them.
        rivals: baselines; the one with the best median comes last.
    """
    if not own:
        return ["Only baselines were run."]
    first = own[0]
    opening, subject = _describe_own_methods(standings, own, comparison)
    sentences = [opening]
    baselines = sum(method.baseline for method in standings.methods)
    for rival in rivals:
        title = "the best baseline, " if rival is rivals[-1] and baselines > 1 else ""
        name = f"{title}{format_name(rival.name)}"
        if has_hardly_begun(rival, comparison) and standings.beats(first, rival):
            sentences.append(f"{subject} is ahead of {name}, {_BARELY_STARTED}")
        else:
            sentences.append(f"{subject} {describe_outcome(standings, first, rival, name)}.")
        subject = "It"
    return sentences if rivals or standings.column.key not in COSTS else [*sentences, "No baseline was run."]


def _describe_own_methods(standings: Standings, own: Sequence[MethodResult], comparison: Comparison) -> tuple[str, str]:
    """Return a sentence on the decentralized methods, and the words by which the next one names the first of them."""
    first, *others = own
    name = format_name(first.name)
    column = standings.column
    measure = describe_measure(column, comparison)
    if standings.read_median(first) == math.inf:
        failure = f"reached {describe_goal(comparison)}{_describe_partial_success(own)}"
        return f"No decentralized method {failure if column.key in COSTS else 'finished'}.", name
    if tied := [other for other in others if not standings.beats(first, other)]:
        second = f"{len(tied)} others" if len(tied) > 1 else format_name(tied[0].name)
        if 1 < len(tied) < len(others):
            second = f"{len(tied)} of the {len(others)} others"
        return f"{name} and {second} tie in {measure}.", name
    if others:
        lead = describe_lead(standings, first, others[0])
        field = ", excluding baselines" if any(method.baseline for method in standings.methods) else ""
        title = f"Fastest to {describe_goal(comparison)}" if column.key in COSTS else f"Best {measure}"
        return f"{title}{field}: {name} ({lead}).", "It"
    if column.key not in COSTS:
        return f"{name} has {column.noun} {_format_value(first, column)} {_describe_end(comparison)}.", "It"
    if comparison.target is None:
        return f"Speed-ups are in {measure}.", name
    return f"{name} reached {describe_goal(comparison)} in {_format_cost(first, comparison)}.", "It"


def _describe_variants(
    standings: Standings, own: Sequence[MethodResult], rivals: Sequence[MethodResult], comparison: Comparison
) -> list[str]:
    """Say of the fastest variants of a script, in a sentence each, how they do against the baseline."""
    opening = "Per step" if comparison.target is None else f"To reach {describe_goal(comparison)}"
    sentences = [
        f"{opening}, {format_name(method.name)} {describe_outcome(standings, method, rival, format_name(rival.name))}."
        for method in own
        for rival in rivals[-1:]
    ]
    if len(sentences) <= _MOST_SENTENCES:
        return sentences or ["No variant has as many repetitions as the baseline."]
    shown = _MOST_SENTENCES - 1
    return [*sentences[:shown], f"The table has {len(sentences) - shown} more variants."]


def _describe_further_result(comparison: Comparison) -> list[str]:
    """Return a sentence on the first of `_FURTHER_RESULTS` in which one method is shown to be the best, if any."""
    known = {column.key: column for column in select_columns(comparison)}
    for key, (better, sentence) in _FURTHER_RESULTS.items():
        if key not in known:
            continue
        column = replace(known[key], better=better)
        if leader := find_best(comparison, [column])[0]:
            standings = Standings(comparison.methods, column)
            second = min((method for method in comparison.methods if method is not leader), key=standings.read_median)
            return [sentence.format(name=format_name(leader.name), lead=describe_lead(standings, leader, second))]
    return []


def _describe_end(comparison: Comparison) -> str:
    if comparison.budget_s:
        return f"after {format_value(in_seconds, comparison.budget_s)}"
    if any(method.staleness_counts for method in comparison.methods):  # an asynchronous method has no rounds
        return "at the end"
    return f"after {comparison.rounds:,} rounds"


def _describe_partial_success(methods: Sequence[MethodResult]) -> str:
    """Return ` in most of its seeds` if one of some methods reached the target at some seed, and else nothing."""
    has_success = any(run.rounds_to_target is not None for method in methods for run in method.per_seed)
    return " in most of its seeds" if has_success else ""


def _format_value(method: MethodResult, column: Column) -> str:
    return format_value(column.quantity, read_value(method, column))


def _format_cost(method: MethodResult, comparison: Comparison) -> str:
    """Format a method's seconds to the target with their clock, or without a clock its rounds."""
    if comparison.clock == "none":
        return f"{format_value(in_rounds, method.rounds_to_target)} rounds"
    return f"{format_value(in_seconds, method.seconds_to_target)} of {CLOCKS[comparison.clock]}"


def list_caveats(comparison: Comparison, method: MethodResult, rivals: Sequence[MethodResult]) -> list[Caveat]:
    """List the caveats of a verdict that compares `method` with the methods `rivals`."""
    caveats = [Caveat(UNTUNED, text) for text in _describe_untuned(comparison)]
    for rival in rivals:
        differences = "" if has_hardly_begun(rival, comparison) else describe_differences(method, rival)
        if lone_momentum := describe_lone_momentum(method, rival):
            caveats.append(Caveat(MOMENTUM, differences or lone_momentum))
        elif differences:
            caveats.append(Caveat("unequal settings", differences))
    if comparison.script:
        return caveats + [Caveat("conditions of the runs", to_printable(note)) for note in comparison.script.notes]
    lost = [_describe_lost_seeds(each, comparison) for each in (method, *rivals)]
    lacks_ddp = any(rival.baseline for rival in rivals) and find_ddp(comparison.methods) is None
    return [
        *caveats,
        *(Caveat("one node", text) for text in _describe_one_node(method, comparison)),
        *(Caveat("seeds without a result", text) for text in lost if text),
        *([Caveat("no DDP", "DDP was not run.")] if lacks_ddp else []),
    ]


def list_rivals(comparison: Comparison) -> list[MethodResult]:
    """List DDP and the baseline that reaches the target first, each once."""
    best = find_best_baseline(
        comparison.methods, "rounds_to_target" if comparison.clock == "none" else "seconds_to_target"
    )
    return [*{rival.name: rival for rival in (find_ddp(comparison.methods), best) if rival}.values()]


def _describe_untuned(comparison: Comparison) -> Iterator[str]:
    if len(comparison.methods) > 1 and not any(method.tuning for method in comparison.methods):
        option = "--lr or --trials" if comparison.script else "--tune"
        yield f"Nothing was tuned here, so the given settings may favor one method; {option} tunes each."


def _describe_one_node(method: MethodResult, comparison: Comparison) -> Iterator[str]:
    """Yield a sentence if one node that sends nothing beats DDP, which makes a speed-up over DDP say little."""
    alone = find_one_node(comparison.methods)
    if alone is None or alone.over_ddp is None or alone.over_ddp.finding != "faster":
        return
    standings = Standings(comparison.methods, TIME)
    text = f"One node that sends nothing beats {format_name(alone.over_ddp.over)}"
    if method.has_arrived and not has_hardly_begun(alone, comparison):
        text += f"; {format_name(method.name)} {describe_outcome(standings, method, alone, format_name(alone.name))}"
    yield f"{text}."


def _describe_lost_seeds(method: MethodResult, comparison: Comparison) -> str:
    """Count a method's seeds that failed, or missed a target that its other seeds reached; empty if there are none."""
    reached = sum(run.rounds_to_target is not None or bool(run.efficiency) for run in method.per_seed)
    missed = sum(run.failure is None for run in method.per_seed) - reached
    goal = "loss of ideal all-reduce" if comparison.target is None else "target"
    misses = f"the {goal} was {NOT_REACHED} by {missed} of {len(method.per_seed)} seeds" if missed and reached else ""
    notes = ", and ".join(note for note in (describe_failures(method), misses) if note)
    return f"With {format_name(method.name)}, {notes}." if notes else ""
