"""Caveats that are printed with a script's comparison, such as a busy machine or too few repetitions."""

from collections.abc import Sequence
from math import inf
from statistics import median

from decentral.experiment.results.paired_ratio import FEWEST_PAIRS
from decentral.experiment.scripts.document import ScriptVariant

BUSY_SHARE = 0.1
"""Share of the cores that other programs may use before a note says so."""


def build_notes(
    variants: Sequence[ScriptVariant], baseline: ScriptVariant | None, has_target: bool, ranks: int, cores: int
) -> list[str]:
    """Return the reasons why the measurements may mislead, one sentence each.

    Args:
        ranks: number of ranks on one host.
        cores: number of that host's cores that a rank may use.
    """
    runs = [run for variant in variants for run in variant.runs]
    notes = []
    if ranks > cores:
        notes.append(
            f"{ranks} ranks share {cores} cores, so they wait longer for the CPU than for messages. With a core or a "
            "GPU per rank, the result may differ."
        )
    other_cores = median([run.other_cores for run in runs if run.other_cores is not None] or [0.0])
    if other_cores > BUSY_SHARE * cores:
        notes.append(
            f"Other programs kept {other_cores:.1f} of {cores} cores busy; repeat the comparison on an idle machine."
        )
    if baseline is not None:
        notes += _describe_scatter(variants, baseline, has_target)
    pairs = min((len(variant.runs) for variant in variants if variant.runs), default=0)
    if 0 < pairs < FEWEST_PAIRS:
        notes.append(
            f"Showing a difference requires at least {FEWEST_PAIRS} repetitions of each variant; found {pairs}."
        )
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
