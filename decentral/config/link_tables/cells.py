"""The cells of a table of links: values told from names, and their numbers in bits per second or seconds."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from decentral.config.text_spellings import AMBIGUOUS, MISSING, find_decimal_signs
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


def choose_decimal_sign(cells: Sequence[Entry], separator: str | None, given: str | None = None) -> str:
    """Return the decimal sign by which numbers such as 1,250 are read: the one that the other numbers show.

    Args:
        separator: that of the fields of a file; None for spaces, and for lists.
        given: the sign that the user states, for a table that shows none.

    Raises:
        AmbiguousNumberError: such a number can be read in two ways.
    """
    amounts = {amount: cell for cell in cells if (amount := split_amount(cell.text))}
    numbers = [amount.number for amount in amounts]
    shown = find_decimal_signs(lambda sign, pattern: any(sign in text and re.search(pattern, text) for text in numbers))
    if len(shown) == 1:
        return min(shown)
    if given is not None:
        return given
    # A table of fixed decimals has no whole numbers, and no other table has a zero as its last decimal.
    units_of_whole = {amount.unit for amount in amounts if amount.number.isdecimal() and int(amount.number)}
    for amount, cell in amounts.items():
        if not re.match(AMBIGUOUS, amount.number):
            continue
        is_padded = separator == "\t" and amount.unit in units_of_whole and amount.number.endswith("0")
        if "," in amount.number or separator == ";" or is_padded:
            sign = "comma" if "," in amount.number else "point"
            raise AmbiguousNumberError(
                f"found {cell.text!r} in {cell.where}; required: a number without a {sign} that may separate "
                f"thousands, such as {re.sub('[.,]', '', amount.number)} or {amount.number}0"
            )
    return "."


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


class AmbiguousNumberError(ValueError):
    """A number such as 1,250 may have a decimal separator, or one of thousands."""
