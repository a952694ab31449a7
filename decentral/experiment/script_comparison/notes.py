"""Caveats that are printed with a script's comparison, such as repetitions that scatter."""

from collections.abc import Sequence
from math import inf
from statistics import median

from decentral.experiment.script_comparison.document import ScriptVariant


def build_notes(variants: Sequence[ScriptVariant], baseline: ScriptVariant | None, has_target: bool) -> list[str]:
    """Return the reasons why the measurements may mislead, one sentence each."""
    notes = [] if baseline is None else _describe_scatter(variants, baseline, has_target)
    if not has_target and len([variant for variant in variants if variant.runs]) > 1:
        notes.append(
            "Methods differ in their progress per step; use --until to compare the time to a target, such as "
            "accuracy=0.9."
        )
    return notes


def _describe_scatter(variants: Sequence[ScriptVariant], baseline: ScriptVariant, has_target: bool) -> list[str]:
    """Return a note if the repetitions of a variant differ more than the variants do."""
    costs_by_name = {}
    for variant in variants:
        times = [run.arrived_s if has_target else run.step_s for run in variant.runs]
        costs_by_name[variant.name] = [seconds for seconds in times if seconds is not None]
    medians = {name: median(costs) for name, costs in costs_by_name.items() if costs}
    if len(medians) < 2 or baseline.name not in medians:
        return []
    spreads = {name: (max(costs_by_name[name]) - min(costs_by_name[name])) / middle for name, middle in medians.items()}
    widest = max(spreads, key=lambda name: spreads[name])
    difference = max(abs(middle / medians[baseline.name] - 1) for middle in medians.values())
    if spreads[widest] <= difference or spreads[widest] == inf:
        return []
    return [
        f"Repetitions of {widest} vary by {spreads[widest]:.0%}, while the variants differ by {difference:.0%}; to "
        "tell them apart, use an idle machine, more --repetitions or longer runs."
    ]
