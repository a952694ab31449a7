"""Builds the tables of a comparison as styled text for a terminal; `console.print_captioned` prints them."""

from dataclasses import dataclass, replace

from rich.text import Text

from decentral.experiment.report.columns import select_main_columns, select_scores
from decentral.experiment.report.headline import describe_target
from decentral.experiment.report.joint_table import JointComparison, ScoreEntry, build_captions
from decentral.experiment.report.prediction_table import build_prediction_table
from decentral.experiment.report.quantities import to_printable
from decentral.experiment.report.site_table import build_site_table
from decentral.experiment.report.tables import (
    Cell,
    Row,
    build_caption,
    build_notes,
    build_rows,
    describe_network,
)
from decentral.experiment.report.transport_note import describe_transports
from decentral.experiment.report.tuning_table import describe_tuning
from decentral.experiment.results.comparison import Comparison


@dataclass(frozen=True)
class TerminalTable:
    """A table with a heading, which may be empty, and a caption below it."""

    heading: str
    titles: list[str]
    rows: list[list[Text]]
    caption: Text


def build_comparison_table(comparison: Comparison) -> TerminalTable:
    """Build the table of medians, with the seeds' range dimmed under each, and the best of a column in green."""
    columns = select_main_columns(comparison)
    rows = build_rows(comparison, columns)
    lines = [build_caption(comparison), *build_notes(comparison, columns), *describe_tuning(comparison)]
    lines += describe_transports(comparison)
    caption = Text("\n".join(lines), style="dim")
    caption.append("".join(f"\n{row.name}, {line}" for row in rows for line in row.failures), style="red")
    heading = []
    if comparison.network:
        heading.append(f"{comparison.network.kind}: {describe_network(comparison.network)}")
    is_merged = comparison.target_model == "merged" and comparison.target is not None
    has_short_titles = columns[0].title != select_scores(comparison)[0].title
    if is_merged and has_short_titles:  # such titles do not say that the columns are times
        heading.append(f"Time to {describe_target(comparison)}, of the merged model and of every node")
    return TerminalTable(
        "\n".join(heading),
        ["Method", *(column.title for column in columns)],
        [[_format_name(row), *map(_format_cell, row.cells)] for row in rows],
        caption,
    )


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


def build_joint_table(joint: JointComparison) -> TerminalTable:
    """Build the table of several comparisons."""
    rows = []
    for name, baseline, entries in joint.build_rows():
        title = Text(name)
        if baseline:
            title.append("\nbaseline", style="dim")
        rows.append([title, *map(_format_entry, entries)])
    titles = ["Method", *map(to_printable, joint.comparisons)]
    return TerminalTable(joint.score.title, titles, rows, Text("\n".join(build_captions(joint)), style="dim"))


def _format_name(row: Row) -> Text:
    text = Text(row.name)
    if row.rate:
        text.append(f"\n{row.rate}", style="dim")
    if row.baseline:
        text.append("\nbaseline", style="dim")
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
