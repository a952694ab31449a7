"""Builds the tables of a comparison as styled text for a terminal; `console.print_captioned` prints them."""

from dataclasses import replace
from itertools import compress

from rich.text import Text

from decentral.experiment.report.columns import Column, select_columns, sort_by_importance
from decentral.experiment.report.console import TerminalTable, fits_table
from decentral.experiment.report.grids import Grid, build_grids
from decentral.experiment.report.joint_report import JointReport
from decentral.experiment.report.joint_table import JointComparison, ScoreEntry, build_captions
from decentral.experiment.report.network_texts import list_network_lines
from decentral.experiment.report.prediction_table import build_prediction_table
from decentral.experiment.report.quantities import to_printable
from decentral.experiment.report.saturation import build_saturation_grids
from decentral.experiment.report.scopes import CLOCKS
from decentral.experiment.report.site_table import build_site_table
from decentral.experiment.report.tables import Cell, Row, build_caption, build_notes, build_rows
from decentral.experiment.report.transport_note import describe_transports, has_unequal_transports
from decentral.experiment.report.tuning_table import describe_tuning
from decentral.experiment.results.comparison import Comparison

_FEWEST_COLUMNS = 3  # the main score and both speed-ups
_MAIN_RESULTS = ("seconds_to_target", "efficiency", "scaling_to_target", "scaling_of_throughput")


def build_comparison_table(comparison: Comparison) -> TerminalTable:
    """Build the table of medians, with the seeds' range dimmed under each, and the best of a column in green.

    The table has as many of the most important columns as fit the terminal. The report has all.
    """
    all_columns = select_columns(comparison)
    columns = _select_fitting_columns(comparison, all_columns)
    rows = build_rows(comparison, columns)
    notes = [build_caption(comparison), *_describe_scopes(comparison), *build_notes(comparison)]
    notes += _explain_second_lines(comparison, columns, rows)
    notes += describe_tuning(comparison)
    if has_unequal_transports(comparison):
        notes += describe_transports(comparison)
    notes.append("The report has details" + (" and more columns." if len(columns) < len(all_columns) else "."))
    caption = Text(" ".join(notes), style="dim")
    caption.append("".join(f"\n{row.name}, {line}" for row in rows for line in row.failures), style="red")
    heading = "\n".join(list_network_lines(comparison))
    return TerminalTable(heading, _list_titles(columns), _format_rows(rows), caption)


def _explain_second_lines(comparison: Comparison, columns: list[Column], rows: list[Row]) -> list[str]:
    """Return the notes of the columns in which a value has a second line, such as a confidence interval."""
    if comparison.script:
        return []
    has_second_line = [any(row.cells[index].spread for row in rows) for index in range(len(columns))]
    return [column.note for column in compress(columns, has_second_line) if column.note]


def _describe_scopes(comparison: Comparison) -> list[str]:
    """Return sentences on the clock and on whose scores are shown, for which a terminal's titles have no room."""
    sentences = [] if comparison.clock == "none" else [f"Times are {CLOCKS[comparison.clock]}."]
    if not comparison.script and any(method.has_averaged_model for method in comparison.methods):
        sentences.append("Final scores are for the averaged model.")
    return sentences


def _select_fitting_columns(comparison: Comparison, columns: list[Column]) -> list[Column]:
    """Drop the least important columns until the others fit side by side, but keep `_FEWEST_COLUMNS`."""
    rows = _format_rows(build_rows(comparison, columns))
    ranked = sort_by_importance(columns)
    while True:
        is_kept = [column in ranked for column in columns]
        kept = list(compress(columns, is_kept))
        kept_rows = [[name, *compress(cells, is_kept)] for name, *cells in rows]
        if len(kept) <= _FEWEST_COLUMNS or fits_table(_list_titles(kept), kept_rows):
            return kept
        ranked.pop()


def _list_titles(columns: list[Column]) -> list[str]:
    return ["Method", *(column.title for column in columns)]


def _format_rows(rows: list[Row]) -> list[list[Text]]:
    """Format the rows, with a heading above the baselines, which come last."""
    lines = [[_format_name(row), *map(_format_cell, row.cells)] for row in rows]
    first = next((index for index, row in enumerate(rows) if row.baseline), None)
    if first is not None:
        lines.insert(first, [Text("\nBaselines", style="bold"), *(Text() for _ in rows[first].cells)])
    return lines


def build_predicted_table(comparison: Comparison) -> TerminalTable | None:
    """Build the table of predicted beside measured values; return None if nothing was predicted."""
    table = build_prediction_table(comparison)
    if table is None:
        return None
    rows = [[Text(name), *map(Text, cells)] for name, cells in table.rows]
    return TerminalTable("", ["Method", *table.titles], rows, Text(table.caption, style="dim"))


def build_table_of_sites(comparison: Comparison) -> TerminalTable | None:
    """Build the table of training together against alone; return None unless nodes have their own test samples."""
    table = build_site_table(comparison)
    if table is None:
        return None
    rows = [[Text(name), *map(Text, cells)] for name, cells in table.rows]
    return TerminalTable("", ["Site", *table.titles], rows, Text(table.caption, style="dim"))


def build_joint_tables(report: JointReport) -> list[TerminalTable]:
    """Build the main tables of a report of many comparisons: of the final score, and of time and scaling."""
    grids = build_grids(report.table)
    is_timed = any(grid.name == "seconds_to_target" for grid in grids)
    main = _MAIN_RESULTS if is_timed else (*_MAIN_RESULTS, "rounds_to_target")
    shown = [grid for grid in grids[1:] if grid.name in main] + build_saturation_grids(report.saturations)
    if not report.sweep:
        return [build_joint_table(report.joint), *(_build_grid_table(grid, report) for grid in shown)]
    return [_build_grid_table(grid, report) for grid in (*grids[:1], *shown)]


def _build_grid_table(grid: Grid, report: JointReport) -> TerminalTable:
    rows = [[Text(", ".join(labels)), *(Text(cell.text) for cell in cells)] for labels, cells in grid.rows]
    notes = ["Medians over the seeds; the report has ranges and intervals.", *grid.notes]
    if grid.name.startswith("scaling"):
        notes.append(report.describe_reference())
    titles = [", ".join(grid.label_titles), *grid.titles]
    return TerminalTable(grid.title, titles, rows, Text(" ".join(notes), style="dim"))


def build_joint_table(joint: JointComparison) -> TerminalTable:
    """Build the table of several comparisons."""
    rows = []
    for name, baseline, entries in joint.build_rows():
        title = Text(name)
        if baseline:
            title.append("\nbaseline", style="dim")
        rows.append([title, *map(_format_entry, entries)])
    titles = ["Method", *map(to_printable, joint.comparisons)]
    return TerminalTable(joint.score.heading, titles, rows, Text("\n".join(build_captions(joint)), style="dim"))


def _format_name(row: Row) -> Text:
    text = Text(row.name)
    if row.rate:
        text.append(f"\n{row.rate}", style="dim")
    if row.failed:
        text.append(f"\n{row.failed}", style="red")
    return text


def _format_cell(cell: Cell) -> Text:
    text = Text(cell.text, style="bold green" if cell.best else "")
    if cell.spread:
        text.append(f"\n{cell.spread}", style="not bold dim default")
    return text


def _format_entry(entry: ScoreEntry | None) -> Text:
    if entry is None:
        return Text("not run", style="dim")
    return _format_cell(replace(entry.cell, spread="\n".join(entry.notes)))
