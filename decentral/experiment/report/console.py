"""Prints results and tables on stdout. Tables are fitted to a terminal's width.

In a file or a pipe, the tables and verdict of a comparison are fitted to `PIPE_WIDTH`, and nothing else is wrapped.
"""

import re
import sys
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from decentral.runtime.launch.launchers.detection import is_rank

UNLIMITED = 10**6  # width in characters of a file or a pipe
PIPE_WIDTH = 80
UNBROKEN_WIDTH = 16  # of the longest line of a cell that `fits_table` keeps whole, such as a range or a name
GAP = 2  # spaces between two columns
_WORD = re.compile(r"\S*\d [^\W\d]+|\S+")  # a number and its unit are one word


@dataclass(frozen=True)
class TerminalTable:
    """A table with a heading, which may be empty, and a caption below it."""

    heading: str
    titles: list[str]
    rows: list[list[Text]]
    caption: Text


@dataclass(frozen=True)
class _Column:
    title: str
    cells: list[Text]
    is_text: bool

    @property
    def word_width(self) -> int:
        """Width of the longest word in the title and the cells."""
        texts = (self.title, *(cell.plain for cell in self.cells))
        return max((len(word) for text in texts for word in _WORD.findall(text)), default=0)

    @property
    def cell_width(self) -> int:
        """Width of the longest line in the cells."""
        return max((len(line) for cell in self.cells for line in cell.plain.split("\n")), default=0)


def stdout(pipe_width: int | None = None) -> Console:
    """Return the console for results, which prints names as they are.

    It wraps lines at a terminal's width. In a file or a pipe it wraps them at `pipe_width`, and by default never.
    """
    options: Any = {"highlight": False, "markup": False, "emoji": False, "force_jupyter": False}
    if sys.stdout.isatty():
        if not is_rank():
            return Console(**options)
        options["force_terminal"] = False  # mpirun gives its ranks a terminal, even if it writes to a file
    return Console(**options, soft_wrap=pipe_width is None, width=pipe_width or UNLIMITED)


def print_captioned(table: TerminalTable) -> None:
    """Print a table between its heading and its caption."""
    out = stdout(PIPE_WIDTH)
    if table.heading:
        out.print(table.heading)
    _print_columns(out, _build_columns(table.titles, table.rows))
    out.print()
    out.print(table.caption)


def print_lines(lines: Iterable[str]) -> None:
    """Print lines that fit into `PIPE_WIDTH`; only a narrower terminal wraps them."""
    stdout().print("\n".join(lines))


def fits_table(titles: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> bool:
    """Return whether `print_captioned` can print a table in one piece, and without breaking short lines of cells."""
    columns = _build_columns(titles, rows)
    widths = [max(column.word_width, min(column.cell_width, UNBROKEN_WIDTH)) for column in columns]
    return sum(widths) + GAP * (len(columns) - 1) <= stdout(PIPE_WIDTH).width


def print_table(
    titles: Sequence[str], rows: Iterable[Sequence[str | Text]], text_titles: Collection[str] | None = None
) -> None:
    """Print a table on stdout.

    On a terminal that is too narrow, titles and cells are wrapped between words. If that is not enough, the last
    columns follow in another table, with the first column repeated.

    Args:
        titles: titles of the columns; empty for a table of text without titles.
        text_titles: titles of the columns that are aligned to the left; by default the first.
    """
    _print_columns(stdout(), _build_columns(titles, rows, text_titles))


def _build_columns(
    titles: Sequence[str], rows: Iterable[Sequence[str | Text]], text_titles: Collection[str] | None = None
) -> list[_Column]:
    left_aligned = titles[:1] if text_titles is None else text_titles
    columns = []
    for index, cells in enumerate(zip(*rows, strict=True)):
        title = titles[index] if titles else ""
        texts = [cell if isinstance(cell, Text) else Text(cell) for cell in cells]
        columns.append(_Column(title, texts, is_text=not titles or title in left_aligned))
    return columns


def _print_columns(out: Console, columns: Sequence[_Column]) -> None:
    for number, group in enumerate(_split_columns(columns, out.width)):
        if number:
            out.print()
        out.print(_build_table(group, out.width))


def _split_columns(columns: Sequence[_Column], width: int) -> list[list[_Column]]:
    """Distribute the columns over as few tables as possible, each of which begins with the first column."""
    groups = [[first] for first in columns[:1]]  # a table without rows has no columns
    for column in columns[1:]:
        if _compute_spare_width([*groups[-1], column], width) < 0:
            groups.append([columns[0]])
        groups[-1].append(column)
    return groups


def _compute_min_widths(columns: Sequence[_Column], width: int) -> list[int]:
    """Return the widths at which no word is broken, unless it is longer than half the terminal."""
    return [min(column.word_width, (width - GAP) // 2) for column in columns]


def _compute_spare_width(columns: Sequence[_Column], width: int) -> int:
    """Return how much of `width` is left if all columns have their minimum widths; negative if they do not fit."""
    return width - sum(_compute_min_widths(columns, width)) - GAP * (len(columns) - 1)


def _build_table(columns: Sequence[_Column], width: int) -> Table:
    """Build a table of at most `width` characters."""
    widths = _compute_min_widths(columns, width)
    spare = _compute_spare_width(columns, width)
    # What is left goes to short lines of cells, then to long ones, then to titles; each time first to those of numbers.
    order = sorted(range(len(columns)), key=lambda index: columns[index].is_text)
    wanted = [(index, min(columns[index].cell_width, UNBROKEN_WIDTH)) for index in order]
    wanted += [(index, columns[index].cell_width) for index in order]
    wanted += [(index, len(columns[index].title)) for index in order]
    for index, wanted_width in wanted:
        extra = max(0, min(spare, wanted_width - widths[index]))
        widths[index] += extra
        spare -= extra
    has_titles = any(column.title for column in columns)
    table = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold", show_header=has_titles)
    for column, column_width in zip(columns, widths, strict=True):
        side: Any = "left" if column.is_text else "right"
        table.add_column(Text(column.title), justify=side, width=column_width, overflow="fold")
    for row in zip(*(column.cells for column in columns), strict=True):
        table.add_row(*row)
    return table
