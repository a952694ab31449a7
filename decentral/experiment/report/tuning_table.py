"""The table of the settings that were tried, with one row per method and one column per trial."""

from dataclasses import dataclass

from decentral.experiment.report.quantities import (
    format_name,
    format_value,
    in_loss,
    in_percent,
    in_rounds,
    in_seconds,
)
from decentral.experiment.report.tables import Cell, describe_judged_model, describe_settings, format_rate, sort_methods
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.tuning import HOPELESS, Candidate, TuningResult


@dataclass(frozen=True)
class TuningTable:
    """The rates of a grid or the numbers of trials, and for each method its name and one cell for each."""

    rates: list[str]
    rows: list[tuple[str, list[Cell]]]


def build_tuning_table(comparison: Comparison) -> TuningTable | None:
    """Build the table in the order of the results table; return None if nothing was tuned."""

    def trial(candidate: Candidate, chosen: TuningResult) -> Cell:
        if candidate.failure is not None:
            text = (
                "ended early"
                if HOPELESS in candidate.failure
                else "diverged"
                if "diverged" in candidate.failure
                else "failed"
            )
        elif candidate.seconds_to_target is not None:
            text = format_value(in_seconds, candidate.seconds_to_target)
        elif comparison.budget_s and comparison.target is None:
            text = format_value(in_loss, candidate.loss)
        elif candidate.rounds_to_target is not None:
            text = f"{format_value(in_rounds, candidate.rounds_to_target)} rounds"
        elif candidate.score is not None and comparison.score == "accuracy":
            text = format_value(in_percent, candidate.score)
        elif candidate.accuracy is not None:
            text = format_value(in_percent, candidate.accuracy)
        else:
            text = format_value(in_loss, candidate.loss)
        settings = describe_settings(candidate) if is_search else ""
        is_chosen = describe_settings(candidate) == describe_settings(chosen)
        return Cell(text, settings, is_chosen and candidate.failure is None)

    tuned = [(method.name, method.tuning) for method in sort_methods(comparison) if method.tuning is not None]
    if not tuned:
        return None
    is_search = comparison.trials is not None
    longest = max((tuning.candidates for _, tuning in tuned), key=len)
    titles = [f"Trial {number}" if is_search else format_rate(each) for number, each in enumerate(longest, 1)]
    rows = [(format_name(name), [trial(one, tuning) for one in tuning.candidates]) for name, tuning in tuned]
    return TuningTable(titles, [(name, cells + [Cell("")] * (len(titles) - len(cells))) for name, cells in rows])


def describe_tuning(comparison: Comparison) -> list[str]:
    """Describe how the learning rates were chosen, with a line for each method that diverged at some."""
    if comparison.script and any(method.tuning for method in comparison.methods):
        return ["Settings: those of each variant's trial that reached the target first, or else came closest."]
    if (tuned := comparison.tuned) is None:
        return []
    seeds = tuned.seeds or [tuned.seed]
    where = f"seed{'s' if len(seeds) > 1 else ''} {', '.join(map(str, seeds))}"
    length = f"{comparison.budget_s:g} s" if comparison.budget_s else f"{tuned.rounds:,} rounds"
    held_out = f"on {tuned.validation_samples:,} held-out training samples, in {length} at {where}"
    if tuned.target is not None:
        whose = "its best score" if comparison.target_model == "merged" else "the best score of the worst node"
        cost = "seconds" if tuned.trials else "rounds"
        aim = f"fewest {cost} until {describe_judged_model(comparison)} has the target, or else {whose},"
    else:
        score = "accuracy" if comparison.has_accuracy and not comparison.budget_s else "loss"
        aim = f"best {score} of the averaged model"
    if tuned.trials:
        return [f"Settings: of up to {tuned.trials} trials of each method, that with the {aim} {held_out}."]
    lines = [f"Learning rates: those of each method's grid with the {aim} {held_out}."]
    for method in comparison.methods:
        tried = method.tuning.candidates if method.tuning else []
        if diverged := [f"{candidate.lr:g}" for candidate in tried if candidate.failure]:
            lines.append(f"{format_name(method.name)} diverged in the trial at lr {', '.join(diverged)}.")
    return lines
