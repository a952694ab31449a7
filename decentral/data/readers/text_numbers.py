"""Convert the cells of a column from text to whole numbers, numbers or text.

It reads the spellings of `config/text_spellings.py`, a whole column at a time.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from decentral.config.text_spellings import (
    AMBIGUOUS,
    GROUP_SIGNS,
    GROUPED,
    MISSING,
    UNITS,
    find_ambiguous,
    find_decimal_signs,
    is_word,
)
from decentral.data.table import MISSING_TEXT, Array

PROBES = 200
"""Number of cells that are looked at before a whole column is."""

_SIGNS = " \t\n\r.,+'%$xX"
_WHOLE = re.compile(r"\s*[+-]?\d+\s*")


class TextColumn:
    """The cells of a column, as an Arrow array of text without nulls."""

    def __init__(self, cells: Any) -> None:
        self.cells = cells

    @cached_property
    def may_be_numbers(self) -> bool:
        """Whether the first cells are numbers or missing."""
        first = {cell.strip() for cell in self.cells[:PROBES].to_pylist()}
        return not any(map(is_word, first))

    def contains(self, signs: str) -> bool:
        """Return whether any cell has one of some characters."""
        return not self._signs.isdisjoint(signs)

    @cached_property
    def _signs(self) -> set[str]:
        """The characters that occur, or at least those of `_SIGNS`, for which Arrow's bytes are searched quickly."""
        signs = set()
        for text in (text.to_pybytes() for chunk in self.cells.chunks if (text := chunk.buffers()[2])):
            signs |= {sign for sign in _SIGNS if sign.encode() in text} if text.isascii() else set(text.decode())
        return signs

    @cached_property
    def _bare(self) -> Any:
        """The cells without spaces and units around them, and without a plus."""
        cells = self.cells
        if self.contains(UNITS + "\u2212+") or any(map(str.isspace, self._signs)):
            cells = pc.utf8_trim(pc.utf8_trim_whitespace(cells), UNITS)
            cells = pc.ascii_ltrim(pc.replace_substring(cells, "\u2212", "-"), "+")
        return cells

    def find_decimal_signs(self) -> set[str]:
        """Return those of point and comma that some number shows to be its decimal sign, such as 2,5 or 1.234.567."""
        return find_decimal_signs(lambda sign, pattern: self.contains(sign) and self._find(pattern) is not None)

    def find_ambiguous(self, separator: str | None = None) -> tuple[int, str] | None:
        """Return row and text of the first number whose value depends on the decimal sign; None if there is none."""
        cell = find_ambiguous(self._find, separator) if self.contains(".,") else None
        return None if cell is None else (pc.index(self._bare, cell).as_py(), cell)

    def _find(self, pattern: str) -> str | None:
        for cells in (self._bare[:PROBES], self._bare):
            if len(matches := cells.filter(pc.match_substring_regex(cells, pattern))):
                return str(matches[0].as_py())
        return None

    def parse_numbers(self, decimal: str) -> Array | None:
        """Return int64 if all cells are whole numbers in digits, else float64; None if some are text."""
        if not self.may_be_numbers:
            return None
        if all(map(_WHOLE.fullmatch, self.cells[:PROBES].to_pylist())) and not self.contains("xX%$€£¥\u2212"):
            with suppress(pa.ArrowInvalid):
                whole = cast_to_numpy(self._bare, np.int64)
                return whole if np.abs(whole).max() < 10**18 else whole.astype(np.float64)
        cells = self._bare
        if self.contains(GROUP_SIGNS[decimal].strip("[]")):
            cells = _remove_groups(cells, decimal)
        if self.contains(","):
            cells = pc.replace_substring(cells, ",", ".")
        return _parse_floats(cells)

    def parse_text(self) -> Array:
        """Return the cells without spaces around them, and empty where a value is missing."""
        distinct, indices = split_distinct(self.cells)
        texts = ["" if cell.lower() in MISSING_TEXT else cell for cell in map(str.strip, distinct)]
        return np.array(texts, object)[indices]


class FloatColumn(TextColumn):
    """Cells that `are_plain_floats`, which Arrow has converted while splitting them; empty ones are null."""

    may_be_numbers = True

    def __init__(self, cells: Any, decimal: str) -> None:
        super().__init__(cells)
        self._decimal = decimal

    def contains(self, signs: str) -> bool:
        return self._decimal in signs

    def find_decimal_signs(self) -> set[str]:
        return {self._decimal}

    def parse_numbers(self, decimal: str) -> Array:  # noqa: ARG002
        return cast_to_numpy(self.cells.fill_null(np.nan) if self.cells.null_count else self.cells, np.float64)


def are_plain_floats(cells: Iterable[str], decimal: str) -> bool:
    """Return whether the first cells of a column are numbers without other signs, and show this decimal sign."""
    present = [cell for cell in cells if cell]
    is_shown = any(decimal in cell and not re.match(AMBIGUOUS, cell) for cell in present)
    return is_shown and all(map(re.compile(rf"-?\d+([{decimal}]\d+)?([eE][+-]?\d+)?").fullmatch, present))


def _parse_floats(cells: Any) -> Array | None:
    """Return plain numbers, and NaN for missing ones; None if some are text."""
    with suppress(pa.ArrowInvalid):
        return cast_to_numpy(cells, np.float64)
    cells = pc.if_else(pc.is_in(pc.ascii_lower(cells), pa.array(sorted(MISSING))), "nan", cells)
    with suppress(pa.ArrowInvalid):
        return cast_to_numpy(cells, np.float64)
    distinct, indices = split_distinct(cells)
    with suppress(ValueError):  # Python also knows the digits of other scripts
        return np.array(list(map(float, distinct)))[indices]
    return None


def _remove_groups(cells: Any, decimal: str) -> Any:
    is_grouped = pc.match_substring_regex(cells, f"^{GROUPED[decimal]}$")
    if not pc.any(is_grouped).as_py():
        return cells
    is_grouped = pc.and_not(is_grouped, pc.match_substring_regex(cells, r"^[+-]?0[.,]\d*$"))
    return pc.if_else(is_grouped, pc.replace_substring_regex(cells, GROUP_SIGNS[decimal], ""), cells)


def split_distinct(cells: Any) -> tuple[list[Any], Array]:
    """Return the distinct values of an Arrow column, and the index of each cell's among them, `(N,)`."""
    encoded = pc.dictionary_encode(cells, null_encoding="encode")
    indices = _concatenate((chunk.indices for chunk in encoded.chunks), np.int32)
    return encoded.chunks[-1].dictionary.to_pylist(), indices


def cast_to_numpy(cells: Any, dtype: type[np.number[Any]]) -> Array:
    """Convert an Arrow column without nulls to numbers.

    Raises:
        pyarrow.ArrowInvalid: a cell is no such number.
    """
    return _concatenate(cells.cast(pa.from_numpy_dtype(dtype)).chunks, dtype)


def _concatenate(chunks: Iterable[Any], dtype: type[np.number[Any]]) -> Array:
    # Arrow's own to_numpy imports pandas, which takes longer than reading most tables.
    filled = [chunk for chunk in chunks if len(chunk)]
    return np.concatenate([np.frombuffer(c.buffers()[1], dtype, c.offset + len(c))[c.offset :] for c in filled])
