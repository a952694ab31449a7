"""The caveats of a comparison's verdict: what a reader must know before relying on a method's result."""

from collections.abc import Iterator, Sequence

from decentral.experiment.report.fairness import describe_differences, describe_lone_momentum, has_hardly_begun
from decentral.experiment.report.missing_values import NOT_REACHED, describe_failures
from decentral.experiment.report.outcomes import describe_outcome
from decentral.experiment.report.quantities import format_name, to_printable
from decentral.experiment.report.standings import TIME, Standings
from decentral.experiment.report.verdict import MOMENTUM, UNTUNED, Caveat
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.speedups import find_best_baseline, find_ddp, find_one_node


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
        *(Caveat("failed seeds", text) for text in lost if text),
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
