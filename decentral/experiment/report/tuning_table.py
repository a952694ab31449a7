"""The table of the learning rates that were tried, with one row per method and one column per rate."""

from dataclasses import dataclass

from decentral.experiment.report.quantities import format_value, in_loss, in_percent, in_rounds, to_printable
from decentral.experiment.report.tables import Cell, sort_methods
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.tuning import Candidate


@dataclass(frozen=True)
class TuningTable:
    """Learning rates from the lowest to the highest, and for each method its name and one cell per rate."""

    rates: list[str]
    rows: list[tuple[str, list[Cell]]]


def build_tuning_table(comparison: Comparison) -> TuningTable | None:
    """Build the table in the order of the results table; return None if nothing was tuned."""

    def trial(candidate: Candidate, chosen: float) -> Cell:
        if candidate.failure is not None:
            text = "diverged"
        elif candidate.rounds_to_target is not None:
            text = f"{format_value(in_rounds, candidate.rounds_to_target)} rounds"
        elif candidate.score is not None and comparison.score == "accuracy":
            text = format_value(in_percent, candidate.score)
        elif candidate.accuracy is not None:
            text = format_value(in_percent, candidate.accuracy)
        else:
            text = format_value(in_loss, candidate.loss)
        return Cell(text, best=candidate.lr == chosen)

    tuned = [(method.name, method.tuning) for method in sort_methods(comparison) if method.tuning is not None]
    if not tuned:
        return None
    rates = [f"{candidate.lr:g}" for candidate in tuned[0][1].candidates]
    return TuningTable(
        rates, [(to_printable(name), [trial(one, tuning.lr) for one in tuning.candidates]) for name, tuning in tuned]
    )


def describe_tuning(comparison: Comparison) -> list[str]:
    """Describe how the learning rates were chosen, with a line for each method that diverged at some."""
    if (tuned := comparison.tuned) is None:
        return []
    seeds = tuned.seeds or [tuned.seed]
    where = f"seed{'s' if len(seeds) > 1 else ''} {', '.join(map(str, seeds))}"
    held_out = f"on {tuned.validation_samples:,} held-out training samples, in {tuned.rounds:,} rounds at {where}"
    if tuned.target is not None:
        aim = "fewest rounds until every node's own model has the target, or else the best score of the worst node,"
    else:
        aim = f"best {'accuracy' if comparison.has_accuracy else 'loss'} of the averaged model"
    lines = [f"Learning rates: those of each method's grid with the {aim} {held_out}."]
    for method in comparison.methods:
        tried = method.tuning.candidates if method.tuning else []
        if diverged := [f"{candidate.lr:g}" for candidate in tried if candidate.failure]:
            lines.append(f"{to_printable(method.name)} diverged in the trial at lr {', '.join(diverged)}.")
    return lines
