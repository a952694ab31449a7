"""The rows, cells and caption of a comparison's table, shared by the HTML page and the terminal.

`columns.py` selects the columns.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from decentral.experiment.report.columns import Column, read_value, select_columns, select_scores
from decentral.experiment.report.fairness import describe_early_rivals
from decentral.experiment.report.missing_values import count_missing, describe_failures, describe_missing
from decentral.experiment.report.privacy_texts import (
    describe_statements,
)
from decentral.experiment.report.quantities import (
    NONE,
    format_ends,
    format_name,
    format_value,
    to_printable,
)
from decentral.experiment.report.script_texts import describe_script_runs
from decentral.experiment.report.standings import find_best
from decentral.experiment.report.transport_note import describe_transports
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.tuning import Candidate, TuningResult

OLDER_SPEEDUPS = ("speedup_vs_allreduce", "speedup_vs_ddp")
"""Fields of `MethodResult` that no column shows, but that `build_plain_rows` still offers."""


@dataclass(frozen=True)
class Cell:
    """A formatted median, the smaller text under it, such as its range, and whether it is marked as the best."""

    text: str
    spread: str = ""
    best: bool = False


@dataclass(frozen=True)
class Row:
    """One method in the table.

    Attributes:
        rate: the tuned learning rate and options; empty without tuning.
        baseline: whether the method is one that the decentralized methods are measured against.
        failed: how many seeds failed, such as `1 of 3 seeds diverged`; empty if none did.
        failures: a line with the reason for each failed seed.
        method: if the rows are variants of a user's script, the algorithm that this variant used; otherwise empty.
    """

    name: str
    rate: str
    baseline: bool
    cells: list[Cell]
    failed: str
    failures: list[str]
    method: str = ""


def sort_methods(comparison: Comparison) -> list[MethodResult]:
    """Sort decentralized methods before baselines, then by `cost_to_target`, efficiency and the final score."""
    main = select_scores(comparison)[0]
    return sorted(
        comparison.methods,
        key=lambda method: (
            method.baseline,
            cost_to_target(method, comparison),
            -(method.efficiency or 0),
            _score_as_loss(method, main),
        ),
    )


def list_methods(comparison: Comparison) -> list[MethodResult]:
    """List the methods in the order of the table's rows: as in `sort_methods`, followed by the limit, if any.

    The limit is all-reduce over a network that costs nothing. It never counts as the best of a column.
    """
    methods = sort_methods(comparison)
    return [*methods, comparison.limit] if comparison.limit else methods


def cost_to_target(method: MethodResult, comparison: Comparison) -> float:
    """Return the seconds until the target, or the rounds if the comparison has no clock; infinite if not reached."""
    cost = method.seconds_to_target if comparison.clock != "none" else method.rounds_to_target
    return math.inf if cost is None else cost


def _score_as_loss(method: MethodResult, main: Column) -> float:
    """Return the final main score with the sign that makes lower better; infinite if it is missing."""
    score = read_value(method, main)
    if score is None:
        return math.inf
    return -score if main.better == "higher" else score


def describe_learning_rate(method: MethodResult) -> str:
    """Describe a tuned rate, such as `lr 0.3, the highest tried`; empty if the rate is the file's."""
    tuning = method.tuning
    if tuning is None:
        return ""
    if all(candidate.failure for candidate in tuning.candidates):
        return f"{describe_settings(tuning)}; all trials {'failed' if method.run_kind != 'seed' else 'diverged'}"
    edge = f", the {tuning.edge} tried" if tuning.edge and not tuning.options else ""
    return describe_settings(tuning) + edge


def describe_settings(trial: Candidate | TuningResult) -> str:
    """Describe the settings of a trial, such as `lr 0.3, every 20, outer momentum 0.8`."""
    options = (f"{key.replace('_', ' ')} {value}" for key, value in trial.options.items())
    return ", ".join([f"lr {format_rate(trial)}", *options])


def format_rate(trial: Candidate | TuningResult) -> str:
    """Format a trial's learning rate, such as `0.1`; a factor of a script's own rate is written as `x3`."""
    return f"x{trial.lr:g}" if trial.is_factor else f"{trial.lr:g}"


def build_rows(comparison: Comparison, columns: list[Column] | None = None, *, marks_best: bool = True) -> list[Row]:
    """Build the table's rows in the order of `list_methods`; by default with all columns."""
    columns = columns or select_columns(comparison)
    bests = find_best(comparison, columns) if marks_best else [None] * len(columns)
    return [_build_row(method, columns, bests) for method in list_methods(comparison)]


def build_plain_rows(comparison: Comparison) -> list[dict[str, str | float | None]]:
    """Return the table as numbers: for each method its name and each column's median, in base units."""
    keys = [column.key for column in select_columns(comparison)]
    if "speedup_vs_best" in keys:
        keys += OLDER_SPEEDUPS
    if "epsilon" in keys:
        keys.append("delta")
    rows = []
    for method in list_methods(comparison):
        row: dict[str, str | float | None] = {"method": method.name}
        if method.tuning:
            row["lr"] = method.tuning.lr
        rows.append(row | {key: getattr(method, key) for key in keys})
    return rows


def describe_judged_model(comparison: Comparison) -> str:
    """Return the words for the model that must reach the target: the averaged model, or every node's own."""
    return "the averaged model" if comparison.target_model == "merged" else "every node's own model"


def build_caption(comparison: Comparison) -> str:
    """Return the caption's first sentence, which explains the numbers in a cell."""
    kind = "repetition" if comparison.script else "seed"
    runs = max(len(method.per_seed) for method in comparison.methods) if comparison.script else len(comparison.seeds)
    if runs == 1:
        return f"One {kind}, so there are no confidence intervals."
    caption = f"Cells show the median of {runs} {kind}s, with their range below."
    if any(method.speedup for method in comparison.methods):
        caption += f" A speed-up compares the runs of each {kind}, so it need not be the ratio of two medians."
    counts = sorted({len(method.per_seed) for method in comparison.methods} - {runs})
    if counts and not comparison.script:
        fewer = [format_name(method.name) for method in sort_methods(comparison) if len(method.per_seed) < runs]
        caption += f" Only {' or '.join(map(str, counts))} of them ran for {', '.join(fewer)}."
    return caption


def build_notes(comparison: Comparison) -> list[str]:
    """Return the notes that a reader of the table needs to avoid a wrong conclusion; the terminal shows them too."""
    if comparison.script:
        return [describe_script_runs(comparison.nodes, comparison.script)]
    notes = []
    if comparison.target is not None and comparison.target_model is not None:
        notes.append(f"A run reaches the target when {describe_judged_model(comparison)} does.")
    notes += describe_early_rivals(comparison)
    if separate := [format_name(method.name) for method in comparison.methods if not method.has_averaged_model]:
        which = "" if len(separate) == len(comparison.methods) else f" with {', '.join(separate)}"
        notes.append(f"There is no averaged model{which}: the table shows the mean of the nodes' scores instead.")
    return notes + describe_statements({method.name: method.privacy for method in comparison.methods})


def build_explanations(comparison: Comparison) -> list[str]:
    """Return the sentences on how the table's columns were measured, which only the report shows."""
    if comparison.script:
        return []
    sentences = [column.note for column in select_columns(comparison) if column.note]
    every = min(comparison.evaluate_every or 1, comparison.rounds)
    if comparison.target is not None and every != 1:
        sentences.append(
            f"Models are evaluated every {every:,} rounds, so a target may have been reached up to {every - 1:,} "
            "rounds earlier."
        )
    is_merge_timed = comparison.limit is not None if comparison.target is None else comparison.target_model == "merged"
    if is_merge_timed and comparison.clock != "none":
        sentences.append("Times include the final average, if a method needs one.")
    return sentences


def build_full_caption(comparison: Comparison) -> str:
    """Return the caption with all of its notes, as one paragraph."""
    notes = [*build_notes(comparison), *build_explanations(comparison), *describe_transports(comparison)]
    return " ".join([build_caption(comparison), *notes])


def _build_row(method: MethodResult, columns: list[Column], bests: Sequence[MethodResult | None]) -> Row:
    cells = [_build_cell(method, column, is_best=method is best) for column, best in zip(columns, bests, strict=True)]
    failures = [f"{method.run_kind} {run.seed}: {to_printable(run.failure)}" for run in method.per_seed if run.failure]
    name = format_name(method.name)
    rate = describe_learning_rate(method)
    script_method = to_printable(method.algorithm) if method.run_kind == "repetition" else ""
    return Row(name, rate, method.baseline, cells, describe_failures(method), failures, script_method)


def _build_cell(method: MethodResult, column: Column, is_best: bool) -> Cell:
    value = read_value(method, column)
    if column.missing:
        missing = column.missing(method)
    elif column.subtext:
        missing = NONE  # the results of single seeds lack this column's field, so they cannot tell why it is missing
    else:
        missing = describe_missing(method, column.key)
    text = format_value(column.quantity, value, missing)
    subtext = column.subtext(method) if column.subtext else _describe_seeds(method, column, text)
    return Cell(text, subtext, is_best)


def _describe_seeds(method: MethodResult, column: Column, text: str) -> str:
    """Return the lines under a cell: the range over the seeds, and how many seeds have no value.

    Args:
        text: the cell's main text; a count that it already gives is not repeated.
    """
    values = [getattr(run, column.key) for run in method.per_seed]
    known = [value for value in values if value is not None]
    missing = count_missing(method, column.key)
    if not known or (not missing and min(known) == max(known)):
        return ""
    if column.missing:
        counts = [f"{count} never" for count in missing.values()]
    else:
        counts = [f"{count} {reason}" for reason, count in missing.items() if f"{reason} by {count}" not in text]
    seed_range = format_ends(column.quantity, known, with_unit=read_value(method, column) is None)
    return "\n".join([seed_range, *counts])
