"""Rows of the tables that describe graphs and nodes, without their comments and empty margins.

The lines are split by `text_layout`, as those of data are. But rows may differ in length, as in adjacency lists, and
may end in a mapping, as NetworkX writes the data of an edge.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from decentral.config.text_encoding import QUOTES
from decentral.config.text_layout import SAMPLE_ROWS, find_separator, split_rows, take_declared_separator

_COMMENT = re.compile(r"\s*[#%]")
_USUAL_SEPARATORS = ("\t", ";", ",")
_DECIMAL_COMMA = re.compile(r"\S+ +\S+ +[-+]?\d+,\d+")


class Row(NamedTuple):
    """The fields of one line; `where` is its position, for errors, and `rest` what follows them in braces."""

    where: str
    fields: list[str]
    rest: str = ""


def read_rows(text: str) -> list[Row]:
    """Split a table into rows.

    Left out are empty lines, comments, which begin with # or %, and columns at either side that are empty in all rows.

    Raises:
        csv.Error: a quotation mark is never closed.
    """
    lines = ["" if _COMMENT.match(line) else line for line in text.translate(QUOTES).splitlines()]
    content, separator = take_declared_separator("\n".join([*lines, ""]).encode())
    separator = separator or _choose_separator(content.decode().splitlines())
    rows = list(_split_by_spaces(lines) if separator is None else _split(content, separator))
    filled = {column for row in rows for column, field in enumerate(row.fields) if field}
    if not filled:
        return []
    start = min(filled)
    return [row._replace(fields=row.fields[start : max(start + 2, max(filled) + 1)]) for row in rows]


def _choose_separator(lines: Sequence[str]) -> str | None:
    """Return the first of tab, semicolon and comma that half of the lines have, however many fields these have."""
    heads = [line.partition("{")[0].strip() for line in lines[:SAMPLE_ROWS]]
    heads = [head for head in heads if re.search(r"[\s;,|]", head)]  # not a count, or a node without neighbors
    if not heads:
        return None
    if "," not in heads[0]:
        heads = [head.replace(",", ".") if _DECIMAL_COMMA.fullmatch(head) else head for head in heads]
    if "\t" not in heads[0] and not any(" " in head for head in heads if "\t" in head):
        heads = [head.replace("\t", " ") for head in heads]  # both set fields apart
    if len(heads) == 2:  # no majority can show that the first is a title
        heads = heads[:1]
    usual = (mark for mark in _USUAL_SEPARATORS if 2 * sum(mark in head for head in heads) >= len(heads))
    return next(usual, None) or find_separator("\n".join(heads).encode())


def _split_by_spaces(lines: Sequence[str]) -> Iterator[Row]:
    for number, line in enumerate(lines, start=1):
        head, brace, rest = line.partition("#")[0].partition("{")
        if head.strip(" \t;,") and (fields := head.split()):
            yield Row(f"line {number}", fields, brace + rest.strip())


def _split(content: bytes, separator: str) -> Iterator[Row]:
    for number, fields in split_rows(content, separator):
        yield Row(f"line {number}", fields)
