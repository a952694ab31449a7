"""The cells of a table of links: values told from names, and their numbers in bits per second or seconds."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from decentral.config.text_spellings import MISSING, choose_decimal_sign
from decentral.config.units import TIMES, UNLIMITED, Quantity, parse_quantity, split_amount

_EMPTY = MISSING | {"\N{EN DASH}", "\N{EM DASH}", "\N{MINUS SIGN}", "--", "x"}
_ADDRESS = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}")


class Entry(NamedTuple):
    """The text of a value, and its position for errors."""

    text: str
    where: str


class Links(NamedTuple):
    """The cells that a table has for the links between its nodes."""

    cells: dict[tuple[int, int], Entry]  # by sender and receiver; from a node to itself, its own line
    heading: str = ""  # what the header says of them, such as their unit


def is_amount(text: str) -> bool:
    """Return whether a text is a number, with a unit or without, or says that there is no limit."""
    amount = split_amount(text)
    if amount is None:
        return text.lower() in UNLIMITED
    is_name = len(amount.unit) == 1 and amount.unit not in "sS"  # such as 1a
    return not (is_name or _ADDRESS.fullmatch(text))


def is_empty(text: str) -> bool:
    """Return whether a text says that a value is missing."""
    return text.lower() in _EMPTY


def is_value(text: str) -> bool:
    """Return whether a text is the content of a cell, and no name."""
    return is_empty(text) or is_amount(text)


def find_decimal_sign(cells: Iterable[Entry], separator: str | None, given: str | None) -> str:
    """Return the decimal sign of the numbers among some cells; see `choose_decimal_sign`, which raises its errors."""
    amounts = ((split_amount(cell.text), cell) for cell in cells if is_amount(cell.text))
    return choose_decimal_sign({amount.number: cell.where for amount, cell in amounts if amount}, separator, given)


def parse_cell(
    cell: Entry, quantity: Quantity, factor: float | None, decimal: str | None, *, is_own: bool
) -> float | None:
    """Return the bits per second or seconds of a cell; None if it gives none.

    Args:
        factor: that of numbers without a unit; None if the table names none.
        decimal: the decimal sign of the table.
        is_own: whether the cell is on the diagonal.

    Raises:
        ValueError: the cell has no such value.
    """
    if is_empty(cell.text):
        return None
    amount = split_amount(cell.text)
    if is_own and amount is not None and (quantity is TIMES or not amount.number.strip("0.,eE+-")):
        return None
    try:
        return parse_quantity(cell.text, quantity, factor, decimal)
    except ValueError as error:
        raise type(error)(f"found {cell.text[:40]!r} in {cell.where}; required: {error}") from error
