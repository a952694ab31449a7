"""Compares the variants of a script by pairs of runs, and says when the figures mean little."""

from collections.abc import Sequence
from math import inf
from statistics import median

from decentral.experiment.results.paired_ratio import FEWEST_PAIRS, compare_runs, to_finite
from decentral.experiment.scripts.document import ScriptRun, ScriptVariant, SpeedRatio

BUSY_SHARE = 0.1
"""Share of the cores that other programs may use before a note says so."""


def choose_baseline(variants: Sequence[ScriptVariant]) -> ScriptVariant | None:
    """Return the first variant that trains by DDP, else the first, of those with a run."""
    measured = [variant for variant in variants if variant.runs]
    return next((each for each in measured if each.method.startswith("DDP(")), next(iter(measured), None))


def read_cost(run: ScriptRun, has_target: bool) -> float | None:
    """Return the seconds until the target, or of a step if there is none; None if the run did not arrive."""
    return run.arrived_s if has_target else run.step_s


def list_costs(variant: ScriptVariant, has_target: bool) -> list[float]:
    """Return the seconds that the comparison is about, of each repetition that has them."""
    costs = (read_cost(run, has_target) for run in variant.runs)
    return [cost for cost in costs if cost is not None]


def compute_ratio(variant: ScriptVariant, baseline: ScriptVariant, has_target: bool) -> SpeedRatio | None:
    """Compare a variant with the baseline over the repetitions that both have; None if there is none."""
    own, theirs = ({run.repetition: read_cost(run, has_target) for run in each.runs} for each in (variant, baseline))
    if (found := compare_runs(own, theirs)) is None:
        return None
    return SpeedRatio(
        median=to_finite(found.median),
        low=found.low,
        high=to_finite(found.high),
        pairs=found.pairs,
        finding=found.finding,
    )


def build_notes(
    variants: Sequence[ScriptVariant], baseline: ScriptVariant | None, has_target: bool, ranks: int, cores: int
) -> list[str]:
    """Return reasons why the figures may not mean what they seem to, one sentence each.

    Args:
        ranks: on one host.
        cores: of that host, that a rank may use.
    """
    runs = [run for variant in variants for run in variant.runs]
    notes = []
    if ranks > cores:
        notes.append(
            f"{ranks} ranks share {cores} cores: they wait for the processor more than for messages, and on machines "
            "with a core or a GPU for each rank the result may be another."
        )
    others = median([run.other_cores for run in runs if run.other_cores is not None] or [0.0])
    if others > BUSY_SHARE * cores:
        notes.append(f"Other programs kept {others:.1f} of {cores} cores busy; repeat it on an idle machine.")
    if baseline is not None:
        notes += _describe_scatter(variants, baseline, has_target)
    pairs = min((len(variant.runs) for variant in variants if variant.runs), default=0)
    if 0 < pairs < FEWEST_PAIRS:
        notes.append(f"A difference needs at least {FEWEST_PAIRS} repetitions of each variant; found {pairs}.")
    if not has_target and len([variant for variant in variants if variant.runs]) > 1:
        notes.append(
            "Steps of different methods do not train equally well; --until compares the time to a value, such as "
            "accuracy=0.9."
        )
    return notes


def _describe_scatter(variants: Sequence[ScriptVariant], baseline: ScriptVariant, has_target: bool) -> list[str]:
    """Return a note if the repetitions of a variant differ more than the variants do."""
    known = {each.name: list_costs(each, has_target) for each in variants}
    medians = {name: median(own) for name, own in known.items() if own}
    if len(medians) < 2 or baseline.name not in medians:
        return []
    spreads = {name: (max(known[name]) - min(known[name])) / middle for name, middle in medians.items()}
    widest = max(spreads, key=lambda name: spreads[name])
    difference = max(abs(middle / medians[baseline.name] - 1) for middle in medians.values())
    if spreads[widest] <= difference or spreads[widest] == inf:
        return []
    return [
        f"Repetitions of {widest} scatter by {spreads[widest]:.0%}, and the variants differ by {difference:.0%}; an "
        "idle machine, more --repetitions or longer runs tell them apart."
    ]
