"""The caveats of a comparison's verdict: what a reader must know before relying on a method's result."""

from collections.abc import Iterator

from decentral.experiment.report.fairness import describe_differences, has_hardly_begun
from decentral.experiment.report.missing_values import NOT_REACHED, describe_failures
from decentral.experiment.report.quantities import format_name
from decentral.experiment.report.speedup_texts import describe_outcome
from decentral.experiment.report.verdict import Caveat
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.paired_ratio import FEWEST_PAIRS
from decentral.experiment.results.speedups import find_best_baseline, find_ddp


def list_caveats(comparison: Comparison, method: MethodResult, rivals: list[MethodResult]) -> list[Caveat]:
    """List the caveats of a verdict that compares `method` with the baselines `rivals`."""
    differences = [describe_differences(method, rival) for rival in rivals if not has_hardly_begun(rival, comparison)]
    lost = [_describe_lost_seeds(each, comparison) for each in (method, *rivals)]
    return [
        *(Caveat("one node", text) for text in _describe_one_node(method, comparison)),
        *(Caveat("few seeds", text) for text in _describe_few_seeds(method, comparison)),
        *(Caveat("failed seeds", text) for text in lost if text),
        *(Caveat("unequal settings", text) for text in differences if text),
        *(Caveat("no DDP", "DDP was not run.") for _ in rivals[:1] if find_ddp(comparison.methods) is None),
    ]


def list_rivals(comparison: Comparison) -> list[MethodResult]:
    """List DDP and the baseline that reaches the target first, each once."""
    best = find_best_baseline(
        comparison.methods, "rounds_to_target" if comparison.clock == "none" else "seconds_to_target"
    )
    return [*{rival.name: rival for rival in (find_ddp(comparison.methods), best) if rival}.values()]


def _describe_one_node(method: MethodResult, comparison: Comparison) -> Iterator[str]:
    """Yield a sentence if one node that sends nothing beats DDP, which makes a speed-up over DDP say little."""
    over_one_node = method.over_one_node
    if over_one_node is None:
        return
    alone = next(each for each in comparison.methods if each.name == over_one_node.over)
    over_ddp = alone.over_ddp
    if over_ddp is None or not alone.has_arrived or (over_ddp.median is not None and over_ddp.median <= 1):
        return
    text = f"One node that sends nothing beats {format_name(over_ddp.over)}"
    if over_ddp.pairs < min(len(method.per_seed), FEWEST_PAIRS):
        text += f" (at {over_ddp.pairs} of the {len(method.per_seed)} seeds)"
    if method.has_arrived and over_one_node.median is not None and not has_hardly_begun(alone, comparison):
        text += f"; {format_name(method.name)} {describe_outcome(over_one_node, format_name(alone.name))}"
    yield f"{text}."


def _describe_few_seeds(method: MethodResult, comparison: Comparison) -> Iterator[str]:
    """Yield a sentence if a method is compared with others at too few seeds for a confidence interval."""
    required = f"Showing a difference requires {FEWEST_PAIRS} seeds"
    if len(method.per_seed) < FEWEST_PAIRS and len(comparison.methods) > 1:
        yield f"{required}, and this comparison has {len(method.per_seed)}."
        return
    pairs = {speedup.over: speedup.pairs for speedup in (method.over_ddp, method.speedup) if speedup}
    for rival, count in pairs.items():
        if count < FEWEST_PAIRS:
            yield f"{required}, and the comparison with {format_name(rival)} has {count}."


def _describe_lost_seeds(method: MethodResult, comparison: Comparison) -> str:
    """Count a method's seeds that failed, or missed a target that its other seeds reached; empty if there are none."""
    reached = sum(run.rounds_to_target is not None or bool(run.efficiency) for run in method.per_seed)
    missed = sum(run.failure is None for run in method.per_seed) - reached
    goal = "loss of ideal all-reduce" if comparison.target is None else "target"
    misses = f"the {goal} was {NOT_REACHED} by {missed} of {len(method.per_seed)} seeds" if missed and reached else ""
    notes = ", and ".join(note for note in (describe_failures(method), misses) if note)
    return f"With {format_name(method.name)}, {notes}." if notes else ""
