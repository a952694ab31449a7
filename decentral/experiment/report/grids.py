"""Lays out a table of estimates for readers: one grid for each result, with a column for each value of a key."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from decentral.experiment.report.columns import Column
from decentral.experiment.report.estimates import RATIOS, Estimate, EstimateRow, EstimateTable
from decentral.experiment.report.network_texts import NETWORK_KEYS, join_names
from decentral.experiment.report.quantities import QuantityFormat, format_ends, format_name, format_value, to_printable
from decentral.experiment.report.tables import Cell
from decentral.experiment.results.paired_ratio import CONFIDENCE, FEWEST_PAIRS
from decentral.experiment.sweep.swept_values import format_setting

MISSING = "\N{EN DASH}"
RANGES = "Cells show the median and the range over the seeds."
INTERVALS = (
    f"Cells show the median over the seeds and, with {FEWEST_PAIRS} or more seeds, its {CONFIDENCE:.0%} confidence "
    "interval."
)
DASHES = "A dash means that the method was not run there, failed, or made too little progress."


@dataclass(frozen=True)
class Grid:
    """A table of texts.

    Attributes:
        name: for a file.
        legend: what the cells show on the page and in LaTeX; a terminal shows only their medians.
        label_titles: the titles of the first columns, which tell the rows apart.
        rows: for each row its labels and its cells.
        note: what a reader must know besides the legend, also in a terminal.
        explains_dashes: False if `DASHES` does not say what a dash means in this grid.
    """

    name: str
    title: str
    legend: str
    label_titles: list[str]
    titles: list[str]
    rows: list[tuple[list[str], list[Cell]]]
    note: str = ""
    explains_dashes: bool = True

    @property
    def notes(self) -> list[str]:
        """The note, and the meaning of a dash if a cell has one."""
        has_dashes = any(cell.text == MISSING for _, cells in self.rows for cell in cells)
        return [*filter(None, [self.note, DASHES if has_dashes and self.explains_dashes else ""])]

    @property
    def caption(self) -> str:
        """The legend and the notes as plain text, for the page and for LaTeX."""
        return " ".join(filter(None, [self.legend, *self.notes])).replace("`", "")


def format_values(values: Mapping[str, Any], keys: list[str]) -> list[str]:
    """Format the values of some keys."""
    return [to_printable(format_setting(values[key])) for key in keys]


def build_grids(table: EstimateTable) -> list[Grid]:
    """Return a grid for each result; without keys, a single one with a column for each result."""
    if table.keys:
        return [_build_grid(table, column) for column in table.columns]
    rows = [([format_name(row.method)], [_format(row, column) for column in table.columns]) for row in table.all_rows]
    legend = f"{RANGES} Ratios show a {CONFIDENCE:.0%} confidence interval instead, with {FEWEST_PAIRS} or more seeds."
    titles = [column.heading for column in table.columns]
    return [Grid("results", "Results", legend, ["Method"], titles, rows, _explain_unfit(table), explains_dashes=False)]


def describe_tied_keys(table: EstimateTable, key: str) -> str:
    """Return the end of a title that names the keys which change together with `key`; empty if there are none."""
    tied = table.list_tied_keys(key)
    return f"; {join_names(tied)} {'differs' if len(tied) == 1 else 'differ'} too" if tied else ""


def _choose_column_key(table: EstimateTable) -> str:
    """Return `nodes`, or else the first key; of keys that change together, the network matters most."""
    if "nodes" in table.keys:
        return "nodes"
    first = table.keys[0]
    return next((key for key in table.list_tied_keys(first) if key in NETWORK_KEYS.values()), first)


def _build_grid(table: EstimateTable, column: Column) -> Grid:
    across = _choose_column_key(table)
    others = table.list_other_keys(across)
    cells: dict[tuple[str, ...], dict[str, Cell]] = {}
    titles: dict[str, None] = {}
    for row in table.all_rows:
        title = format_values(row.values, [across])[0]
        titles[title] = None
        cells.setdefault((*format_values(row.values, others), format_name(row.method)), {})[title] = _format(
            row, column
        )
    rows = [([*labels], [found.get(title, Cell(MISSING)) for title in titles]) for labels, found in cells.items()]
    legend = INTERVALS if column.key in RATIOS else RANGES
    heading = f"{column.heading}, by {to_printable(across)}{describe_tied_keys(table, across)}"
    note = _explain_unfit(table) if column is table.columns[0] else ""
    return Grid(column.key, heading, legend, [*map(to_printable, others), "Method"], [*titles], rows, note)


def _explain_unfit(table: EstimateTable) -> str:
    sentences = (f"{format_name(row.method)} does not apply: {row.unfit_reason}." for row in table.unfit_rows)
    return to_printable(" ".join(dict.fromkeys(sentences)))


def _format(row: EstimateRow, column: Column) -> Cell:
    if row.unfit_reason:
        return Cell("does not apply")
    return format_estimate(row.estimates.get(column.key, Estimate()), column.quantity)


def format_estimate(estimate: Estimate, quantity: QuantityFormat) -> Cell:
    """Format a median, with the ends of its range or interval that are known."""
    middle, low, high = estimate
    text = format_value(quantity, middle, MISSING)
    if middle is None or low == high:
        return Cell(text)
    if low is not None and high is not None:
        return Cell(text, format_ends(quantity, [low, high]))
    return Cell(text, f"from {format_value(quantity, low)}" if high is None else f"to {format_value(quantity, high)}")
