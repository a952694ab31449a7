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
    """The table of trials.

    Attributes:
        rates: titles of the columns: the learning rates of a grid, or `Trial 1`, `Trial 2`, ... of a search.
        rows: the name of each method, and a cell for each column.
    """

    rates: list[str]
    rows: list[tuple[str, list[Cell]]]


def build_tuning_table(comparison: Comparison) -> TuningTable | None:
    """Build the table in the order of the results table; return None if nothing was tuned."""
    tuned = [(method.name, method.tuning) for method in sort_methods(comparison) if method.tuning is not None]
    if not tuned:
        return None
    longest = max((tuning.candidates for _, tuning in tuned), key=len)
    if comparison.trials is None:
        titles = [format_rate(candidate) for candidate in longest]
    else:
        titles = [f"Trial {number}" for number in range(1, len(longest) + 1)]
    rows = []
    for name, tuning in tuned:
        cells = [_build_cell(candidate, tuning, comparison) for candidate in tuning.candidates]
        padding = [Cell("")] * (len(titles) - len(cells))
        rows.append((format_name(name), cells + padding))
    return TuningTable(titles, rows)


def _build_cell(candidate: Candidate, chosen: TuningResult, comparison: Comparison) -> Cell:
    """Build the cell of a trial; in a search, the trial's settings stand under its outcome."""
    settings = describe_settings(candidate)
    is_search = comparison.trials is not None
    is_chosen = settings == describe_settings(chosen) and candidate.failure is None
    return Cell(_describe_outcome(candidate, comparison), settings if is_search else "", is_chosen)


def _describe_outcome(candidate: Candidate, comparison: Comparison) -> str:
    """Return how a trial failed, or else its cost to the target or its score."""
    if candidate.failure is not None:
        if HOPELESS in candidate.failure:
            return "ended early"
        return "diverged" if "diverged" in candidate.failure else "failed"
    if candidate.seconds_to_target is not None:
        return format_value(in_seconds, candidate.seconds_to_target)
    if comparison.budget_s and comparison.target is None:
        return format_value(in_loss, candidate.loss)
    if candidate.rounds_to_target is not None:
        return f"{format_value(in_rounds, candidate.rounds_to_target)} rounds"
    if candidate.score is not None and comparison.score == "accuracy":
        return format_value(in_percent, candidate.score)
    if candidate.accuracy is not None:
        return format_value(in_percent, candidate.accuracy)
    return format_value(in_loss, candidate.loss)


def describe_tuning(comparison: Comparison) -> list[str]:
    """Return lines on how the settings were chosen, and for a grid on the rates at which each method diverged."""
    if comparison.script and any(method.tuning for method in comparison.methods):
        return ["Settings: each variant uses the trial that reached the target first, or else came closest."]
    tuned = comparison.tuned
    if tuned is None:
        return []
    seeds = tuned.seeds or [tuned.seed]
    where = f"seed{'s' if len(seeds) > 1 else ''} {', '.join(map(str, seeds))}"
    length = f"{comparison.budget_s:g} s" if comparison.budget_s else f"{tuned.rounds:,} rounds"
    held_out = f"on {tuned.validation_samples:,} held-out training samples, in {length} at {where}"
    if tuned.target is not None:
        fallback = "its best score" if comparison.target_model == "merged" else "the best score of the worst node"
        cost = "seconds" if tuned.trials and comparison.clock != "none" else "rounds"
        aim = f"fewest {cost} until {describe_judged_model(comparison)} reaches the target, or else {fallback},"
    else:
        score = "accuracy" if comparison.has_accuracy and not comparison.budget_s else "loss"
        aim = f"best {score} of the averaged model"
    if tuned.trials:
        return [f"Settings: each method had up to {tuned.trials} trials, and uses the one with the {aim} {held_out}."]
    lines = [f"Learning rates: each method uses the value in its grid with the {aim} {held_out}."]
    for method in comparison.methods:
        tried = method.tuning.candidates if method.tuning else []
        if diverged := [f"{candidate.lr:g}" for candidate in tried if candidate.failure]:
            lines.append(f"{format_name(method.name)} diverged in the trial at lr {', '.join(diverged)}.")
    return lines
