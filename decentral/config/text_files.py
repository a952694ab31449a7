"""Tables in text files as editors and spreadsheets save them: their separators and decimal commas."""

import csv
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from decentral.config.text_encoding import QUOTES

SEPARATORS = ("\t", ";", ",")
_COMMENT = re.compile(r"\s*[#%]")


class Row(NamedTuple):
    """The fields of one line; `where` is its position, for errors, and `rest` what follows them in braces."""

    where: str
    fields: list[str]
    rest: str = ""


def read_rows(text: str) -> list[Row]:
    """Split a table into rows, by tabs, semicolons or commas, whichever it begins with, else by spaces.

    Empty lines and comments, which begin with # or %, are left out; so are empty fields at the end of all rows.
    """
    lines = [
        (number, line) for number, line in enumerate(text.translate(QUOTES).splitlines(), start=1) if _has_content(line)
    ]
    if not lines:
        return []
    first = next((line for _, line in lines if not line.strip().isdigit()), "")  # a count has no separator
    separator = next((mark for mark in SEPARATORS if mark in first.partition("{")[0]), None)
    rows = list(_split_by_spaces(lines) if separator is None else _split(lines, separator))
    width = max((column for row in rows for column, field in enumerate(row.fields, start=1) if field), default=0)
    return [row._replace(fields=row.fields[: max(2, width)]) for row in rows]


def parse_decimal(text: str) -> float:
    """Return the number that a text denotes, also with a decimal comma.

    Raises:
        ValueError: it is no number.
    """
    return float(text.replace(",", ".") if text.count(",") == 1 and "." not in text else text)


def _has_content(line: str) -> bool:
    return bool(line.strip(" \t;,\r\f\v")) and not _COMMENT.match(line)


def _split_by_spaces(lines: Sequence[tuple[int, str]]) -> Iterator[Row]:
    for number, line in lines:
        head, brace, rest = line.partition("#")[0].partition("{")
        if fields := head.split():
            yield Row(f"line {number}", fields, brace + rest.strip())


def _split(lines: Sequence[tuple[int, str]], separator: str) -> Iterator[Row]:
    reader = csv.reader((line for _, line in lines), delimiter=separator, strict=True, skipinitialspace=True)
    for fields in reader:
        yield Row(f"line {lines[reader.line_num - 1][0]}", [field.strip() for field in fields])
