"""How people and programs spell numbers, missing values and names in the cells of a table.

Numbers may have a decimal comma and separators of thousands. Only one such as 1,234 or 1.234 can be read in two ways:
`find_decimal_signs` tells what other numbers show. The patterns are written for both `re` and Arrow.
"""

import re
import unicodedata
from collections.abc import Callable, Mapping

from decentral.config.text_encoding import remove_invisible

MISSING = frozenset(("", "na", "n/a", "#n/a", "nan", "null", "none", "nil", "?", "-", "."))
"""Signs of a missing value among numbers, in lower case."""

UNITS = "%$€£¥ "
"""Signs around a number that are no part of its value."""

GROUP_SIGNS = {".": "[,'’ \u00a0\u202f]", ",": "[.'’ \u00a0\u202f]"}
"""Separators of thousands, by the decimal sign."""

GROUPED = {sign: rf"[+-]?\d{{1,3}}({others}\d{{3}})+([{sign}]\d*)?" for sign, others in GROUP_SIGNS.items()}
"""Numbers with separators of thousands, by their decimal sign."""

AMBIGUOUS = r"^-?[1-9]\d{0,2}[.,]\d{3}$"
"""Numbers whose value depends on the decimal sign."""

DECIMAL_SIGNS: dict[str | None, str] = {"point": ".", "comma": ","}
"""The signs by the values of the key `decimal`."""

_PLAIN = re.compile(r"\d+(?:\.\d{1,2})?")


class AmbiguousNumberError(ValueError):
    """A number such as 1,250 may have a decimal separator, or one of thousands."""


def _parse_decimal(text: str) -> float:
    """Return the number that a text denotes, also with a decimal comma.

    Raises:
        ValueError: it is no number.
    """
    return float(text.replace(",", ".") if text.count(",") == 1 and "." not in text else text)


def is_number(cell: str) -> bool:
    """Return whether a text is a number with either decimal sign."""
    cell = cell.strip(UNITS).replace("\u2212", "-")
    try:
        _parse_decimal(cell)
    except ValueError:
        return any(re.fullmatch(pattern, cell) for pattern in GROUPED.values())
    return True


def is_word(cell: str) -> bool:
    """Return whether a text is neither a number nor the sign of a missing one."""
    return cell.lower() not in MISSING and not is_number(cell)


def find_decimal_signs(occurs: Callable[[str, str], bool]) -> set[str]:
    """Return those of point and comma that some number shows to be its decimal sign, such as 2,5 or 1.234.567.

    Args:
        occurs: called as `occurs(sign, pattern)`; tells whether a pattern, which needs that sign, is in some number.
    """
    shown = set()
    for sign in ".,":
        before = rf"^-?(0\d*|\d{{4,}})?[{sign}]\d|{GROUP_SIGNS[sign]}\d{{3}}[{sign}]"
        after = rf"\d[{sign}](\d{{0,2}}$|\d{{4}}|\d*[eE])"
        if occurs(sign, f"{before}|{after}"):
            shown.add(sign)
    for sign, other in (".,", ",."):
        if not shown and occurs(other, rf"[{other}]\d{{3}}[{other}]"):
            shown.add(sign)
    return shown


def find_ambiguous(find: Callable[[str], str | None], separator: str | None) -> str | None:
    """Return a number that can be read in two ways, among numbers that show no decimal sign; None if there is none.

    Args:
        find: returns the first number that has a pattern, or None.
        separator: that of the fields. A point is in doubt only in files such as a European spreadsheet saves.
    """
    if separator == ";":
        return find(AMBIGUOUS)
    found = find(r"^-?[1-9]\d{0,2},\d{3}$")
    # A table of fixed decimals has no whole numbers, and no other table has a zero as its last decimal.
    if found is None and separator == "\t" and find(r"^-?[1-9]\d*$"):
        return find(r"^-?[1-9]\d{0,2}\.\d\d0$")
    return found


def choose_decimal_sign(numbers: Mapping[str, str], separator: str | None, given: str | None = None) -> str:
    """Return the decimal sign by which numbers such as 1,250 are read: the one that the other numbers show.

    Args:
        numbers: their texts, without units, and their positions for messages.
        separator: that of the fields of a file; None for blanks, and for lists.
        given: the sign that the user states, for numbers that show none.

    Raises:
        AmbiguousNumberError: such a number can be read in two ways.
    """

    def find(pattern: str) -> str | None:
        return next(filter(re.compile(pattern).search, numbers), None)

    shown = find_decimal_signs(lambda _, pattern: find(pattern) is not None)
    if len(shown) == 1:
        return min(shown)
    if given is None and (number := find_ambiguous(find, separator)):
        raise AmbiguousNumberError(
            f"found {number!r} in {numbers[number]}; required: a number without a "
            f"{'comma' if ',' in number else 'point'} that may separate thousands, such as "
            f"{re.sub('[.,]', '', number)} or {number}0"
        )
    return given or "."


def parse_number(cell: str, decimal: str) -> float:
    """Return the value of one number; the sign `decimal` decides only if the number is `AMBIGUOUS`.

    Raises:
        ValueError: the text is no number.
    """
    cell = cell.replace("\u2212", "-").removeprefix("+")
    if _PLAIN.fullmatch(cell):  # as most are, which saves the search below
        return float(cell)
    shown = find_decimal_signs(lambda sign, pattern: sign in cell and re.search(pattern, cell) is not None)
    if len(shown) == 1:
        decimal = min(shown)
    if re.fullmatch(GROUPED[decimal], cell):
        cell = re.sub(GROUP_SIGNS[decimal], "", cell)
    return _parse_decimal(cell)


def simplify_text(text: str) -> str:
    """Return what the spellings of a name, a class or a category have in common."""
    return " ".join(remove_invisible(unicodedata.normalize("NFKC", text)).casefold().split()).rstrip(". ")
