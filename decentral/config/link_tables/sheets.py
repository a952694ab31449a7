"""Tells the header of a table of links from its rows of values, and from the notes around them.

`text_layout` splits its lines. But rows may be as short as those of a triangle, and titles may outnumber them, so their
lengths alone do not tell what they are.
"""

import csv
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from decentral.config.link_tables.cells import is_amount, is_empty, is_value
from decentral.config.link_tables.headings import HOST_WORDS, find_roles
from decentral.config.link_tables.names import (
    are_names,
    find_column,
    is_numbering,
    simplify_name,
)
from decentral.config.text_layout import FIND, SAMPLE_ROWS, Cells, Row, split_table
from decentral.config.units import is_unit

_MARKDOWN = re.compile(r"(?m)^(?:[ \t|:+]*[-=]{3}[-= \t|:+]*|```\w*)\r?$")  # the line below a header, or a fence
_BRACKETED = re.compile(r"[(\[].*[])]")
_SENTENCE = re.compile(r".*:(?: .*)?|\S+ \S+ .*")


@dataclass(frozen=True)
class Sheet:
    """The parts of a table. Header and rows have no empty fields at their ends."""

    header: list[str]  # empty if there is none
    rows: list[Row]
    notes: list[str]  # titles, comments and lines below the table
    separator: str | None  # None for spaces

    @cached_property
    def width(self) -> int:
        """Number of fields in the longest row."""
        return max((len(row.fields) for row in self.rows), default=0)

    @property
    def has_headings(self) -> bool:
        """Whether the header has a field for each column; between spaces a longer one may be a title."""
        return len(self.header) == self.width or (self.separator is not None and len(self.header) > self.width)

    @property
    def names_rows_in_header(self) -> bool:
        """Whether the header repeats a name of the first column, as only that of a matrix does."""
        names = self.list_column(0)
        is_named = are_names(names) or (is_numbering(names) and {*names} <= {*self.header})
        return is_named and any(find_column(name, self.header[1:]) for name in names)

    def is_square(self, nodes: int) -> bool:
        """Return whether it has a value for each node in each row, and nothing else but the rows' names."""
        names = self.list_column(0)
        start = int(are_names(names) or (self.width > nodes and is_numbering(names)))
        has_values = all(is_value(field) for row in self.rows for field in row.fields[start:])
        return has_values and len(self.rows) == nodes == self.width - start

    def list_column(self, column: int) -> list[str]:
        """Return the field of each row in a column."""
        return [row.fields[column] if column < len(row.fields) else "" for row in self.rows]

    def get_heading(self, column: int) -> str:
        """Return the header's text for a column."""
        return self.header[column] if column < len(self.header) else ""


def read_sheet(text: str, nodes: int) -> Sheet:
    """Find the parts of a table that describes so many nodes.

    Raises:
        csv.Error: the text is no table.
    """
    cells = split_sheet(text)
    if not cells.rows:
        return Sheet([], [], cells.comments, cells.separator)
    rows = [Row(line, [" ".join(field.split()) for field in fields]) for line, fields in cells.rows]
    titles, header, rows = _split_off_top(_remove_margin(rows, nodes), nodes, cells.separator)
    header = header or _find_commented_header(cells._replace(rows=rows))
    end = len(rows)
    while end and _is_footer(rows[end - 1], header, rows[: end - 1], nodes):
        end -= 1
    notes = [" ".join(row.fields).strip() for row in (*titles, *rows[end:])]
    return put_names_first(Sheet(header, rows[:end], [*notes, *cells.comments], cells.separator))


def put_names_first(sheet: Sheet) -> Sheet:
    """Return a matrix with the names of its rows in the first column, where they may have followed other columns."""
    if sheet.names_rows_in_header or len(sheet.header) < sheet.width - 1 or len(sheet.rows) < 2:
        return sheet
    for column in range(1, sheet.width):
        names = sheet.list_column(column)
        if are_names(names) and len({*names}) == len(names) and all(find_column(name, sheet.header) for name in names):
            order = [column, *range(column), *range(column + 1, max(sheet.width, len(sheet.header)))]
            header = [sheet.get_heading(index) for index in order]
            columns = zip(*map(sheet.list_column, order), strict=True)
            rows = [Row(row.line, list(fields)) for row, fields in zip(sheet.rows, columns, strict=True)]
            return replace(sheet, header=header, rows=rows)
    return sheet


def split_sheet(text: str, separator: str | None = FIND) -> Cells:
    """Split a table of links or edges, also one of Markdown, into rows without empty fields at their ends.

    Raises:
        csv.Error: the text is no table.
    """
    if "\0" in text:  # it would be an invisible part of a name
        raise csv.Error("it contains binary data")
    cells = split_table(_MARKDOWN.sub("", text), separator=separator, has_comments=True)
    may_have_units = cells.separator is None and re.search(rb"[^\d\s.,{}]", cells.content) is not None
    for _, fields in cells.rows:
        while len(fields) > 1 and not fields[-1]:
            fields.pop()
        if may_have_units:
            fields[:] = _join_units(fields)
    return cells


def list_commented_rows(cells: Cells) -> list[list[str]]:
    """Return the fields of each comment, one of which may name the columns, as NumPy writes a header."""
    plain = (comment.replace('"', "") for comment in cells.comments[:SAMPLE_ROWS])
    return [row.fields for comment in plain for row in split_sheet(comment, cells.separator).rows]


def _join_units(fields: Sequence[str]) -> list[str]:
    """Return the fields of a row that spaces separate, with `941 Mbits/sec` and `rate (Mbit/s)` as one each."""
    joined: list[str] = []
    for field in fields:
        if joined and ((is_unit(field) and is_amount(joined[-1])) or _BRACKETED.fullmatch(field)):
            joined[-1] += f" {field}"
        else:
            joined.append(field)
    return joined


def _remove_margin(rows: list[Row], nodes: int) -> list[Row]:
    """Remove empty columns at the left, except the first one of a triangle without names."""
    while not any(row.fields[0] for row in rows if len(row.fields) > 1):
        wide = [row for row in rows if len(row.fields) > 1]
        if not any(len(row.fields) > nodes or not is_value(row.fields[1]) for row in wide):
            break
        if any(row.fields[0] and is_value(row.fields[0]) for row in rows):
            break
        rows = [Row(row.line, row.fields[1:] or row.fields) for row in rows]
    return rows


def _count_words(row: Row) -> int:
    return sum(not is_value(field) for field in row.fields)


def _has_amount(row: Row) -> bool:
    return any(map(is_amount, row.fields))


def _count_usual_words(rows: Sequence[Row]) -> int:
    """Return how many words, such as names, a row of values has at most; a title has more."""
    counts = sorted(_count_words(row) for row in rows[:SAMPLE_ROWS] if _has_amount(row))
    return max(1, counts[(len(counts) - 1) // 2]) if counts else 1


def _split_off_top(rows: list[Row], nodes: int, separator: str | None) -> tuple[list[Row], list[str], list[Row]]:
    """Return the titles, the header, and the rows below them."""
    usual_words = _count_usual_words(rows)
    width = max((len(row.fields) for row in rows if _has_amount(row) and _count_words(row) <= usual_words), default=1)
    position = _find_header(rows, width, usual_words, nodes)
    if position is None:
        start = next((index for index, row in enumerate(rows) if not _is_title(row, usual_words, separator)), len(rows))
        return rows[:start], [], rows[start:]
    return rows[:position], *take_row_of_units(rows[position].fields, rows[position + 1 :])


def take_row_of_units(header: list[str], body: list[Row]) -> tuple[list[str], list[Row]]:
    """Return a header with the units that the row below it gives, if any, and the other rows."""
    if not (body and _is_row_of_units(body[0].fields) and len(body[0].fields) <= len(header)):
        return header, body
    units = ["" if is_empty(unit) else unit.strip("()[]") for unit in body[0].fields] + [""] * len(header)
    return [f"{name} ({unit})" if unit else name for name, unit in zip(header, units, strict=False)], body[1:]


def _find_header(rows: Sequence[Row], width: int, usual_words: int, nodes: int) -> int | None:
    """Return the index of the last row that may be the header before the values begin; those above it are titles."""
    while len(rows) > 2 and is_sentence(rows[-1]) and not is_sentence(rows[-2]) and _has_amount(rows[-2]):
        rows = rows[:-1]  # a remark below the table
    position = None
    for index, row in enumerate(rows):
        header: list[str] = [] if position is None else rows[position].fields
        is_like_header = len(header) == len(row.fields) and not is_sentence(rows[position or 0])
        if (row.fields[0] and row.fields[0] in header[1:]) or (is_like_header and all(map(is_amount, row.fields))):
            break
        if _is_header(row.fields, rows[index + 1 :], width, nodes):
            # If too few rows follow, this one has a word in place of its value.
            if position is None or len(rows) - index > nodes or width == 3:
                position = index
            if find_roles(row.fields) and len(row.fields) == width > 2 and usual_words > 1:
                break
        elif _has_amount(row) and len(row.fields) >= width and _count_words(row) <= usual_words:
            break
    return position


def is_sentence(row: Row) -> bool:
    """Return whether a row begins with three words in one field, or with a label such as `Source:`."""
    return _SENTENCE.fullmatch(next(filter(None, row.fields), "")) is not None


def _is_title(row: Row, usual_words: int, separator: str | None) -> bool:
    """Return whether a row above a table without a header is no part of it."""
    filled = [field for field in row.fields if field]
    if separator is None and _count_words(row) > usual_words + 1:
        return True
    return not any(map(is_value, filled)) and (
        len(filled) == 1 or usual_words == 1 or is_sentence(row) or " " in filled[-1]
    )


def _is_row_of_units(fields: Sequence[str]) -> bool:
    units = [field.strip("()[]") for field in fields if not is_empty(field)]
    return len(fields) > 1 and bool(units) and all(map(is_unit, units)) and fields[-1] != "us"


def _is_header(fields: Sequence[str], below: Sequence[Row], width: int, nodes: int) -> bool:
    """Return whether a row names the columns of the rows below it, which have up to `width` fields."""
    if not below or len(fields) < 2:
        return False
    may_be_pair = len(fields) == nodes == 3 and sum(map(_has_amount, below[: nodes + 1])) > nodes  # such as 0,1,2
    if len(below) >= nodes and not may_be_pair and _has_numbers_as_names(fields, below[:nodes]):
        return True
    if any(map(is_amount, fields)) or (len(fields) < min(width, nodes) and fields[0].lower() not in HOST_WORDS):
        return False
    if all(map(is_value, fields[1:])):  # as in `EU,NA`
        has_values_below = all(is_value(row.fields[0]) for row in below[:nodes])
        return not is_value(fields[0]) and len(fields) == nodes <= len(below) and has_values_below
    if _is_row_of_units(fields) and not fields[0]:
        return False
    # A line for a pair that has no value is no header: its names are among the receivers below it.
    receivers = {row.fields[1] for row in below if len(row.fields) > 1 and not is_value(row.fields[1])}
    return is_value(fields[0]) or receivers.isdisjoint(fields[:2])


def _has_numbers_as_names(fields: Sequence[str], rows: Sequence[Row]) -> bool:
    """Return whether a row numbers the columns of a matrix, or has all names of its rows, however they look."""
    nodes = len(rows)
    row_names = [row.fields[0] for row in rows]
    if len(fields) >= nodes and (is_numbering(fields[-nodes:]) or (len(fields) > nodes and is_numbering(fields[1:]))):
        return True
    return not all(map(is_value, fields)) and len({*row_names}) == nodes > 1 and {*row_names} <= {*fields}


def _find_commented_header(cells: Cells) -> list[str]:
    """Return the comment that names the columns; an empty list if there is none."""
    names = {simplify_name(row.fields[0]) for row in cells.rows}
    width = max((len(row.fields) for row in cells.rows), default=0)
    for fields in list_commented_rows(cells):
        has_names = not any(map(is_amount, fields)) and names <= {*map(simplify_name, fields)}
        if (has_names and len(fields) > 1) or (len(fields) == width and find_roles(fields)):
            return fields
    return []


def _is_footer(row: Row, header: Sequence[str], above: Sequence[Row], nodes: int) -> bool:
    """Return whether the last row is a remark, and no row of a node or of a pair."""
    first = next((field for field in row.fields if field), "")
    if is_value(first):
        return False
    known = {simplify_name(name) for fields in (header, *(other.fields[:2] for other in above)) for name in fields}
    if not known.isdisjoint(simplify_name(field) for field in row.fields[:2] if not is_value(field)):
        return False
    if above and is_sentence(row) and not any(map(is_sentence, above)):
        # The last host of a list may have a longer name than all others.
        return len(above) >= nodes or not _has_amount(row) or len(row.fields) < len(above[-1].fields)
    usual_words = _count_usual_words(above)
    is_alone = sum(map(bool, row.fields)) == 1
    if not is_alone and _count_words(row) <= usual_words + _has_amount(row):
        return False
    return len(above) >= nodes or usual_words > 1 or (bool(above) and find_roles(header) is not None)
