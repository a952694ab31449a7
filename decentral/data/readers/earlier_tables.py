"""The rules by which the first releases read tables, where today's differ. Only their runs are read so.

Such a run records no encoding, and its checkpoints resume only with the same samples to the bit. Besides what is here:
a word among numbers made categories, categories counted toward the columns of pixels, targets were never scaled, whole
ones were always classes, a header of numbers above numbers was a sample, and inputs that were all bytes were
standardized in the run's dtype.
"""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from decentral.config.text_spellings import GROUPED, is_number
from decentral.data.readers.text_numbers import TextColumn, cast_to_numpy
from decentral.data.table import Array

LARGE_BYTES = 4_000_000
ROW_NAMES = ("id", "index", "rowid", "rownames", "unnamed0")


def parse_large_table(columns: Sequence[Any], size_bytes: int) -> list[Array] | None:
    """Return the columns of a large table of plain numbers, all as bytes or all as float64; None for other tables."""
    if size_bytes <= LARGE_BYTES:
        return None
    for dtype in (np.uint8, np.float64):
        try:
            return [cast_to_numpy(pc.ascii_ltrim(pc.ascii_trim_whitespace(cells), "+"), dtype) for cells in columns]
        except pa.ArrowInvalid:
            continue
    return None


def find_decimal(columns: Sequence[TextColumn], separator: str | None) -> str:
    """Return one decimal sign for all columns: a comma only if some does not stand before three digits."""
    for column in columns if separator != "," else ():
        cells = [cell.strip() for cell in column.cells.to_pylist() if "," in cell] if column.contains(",") else []
        if all(map(is_number, cells)) and not all(re.fullmatch(GROUPED["."], cell) for cell in cells):
            return ","
    return "."


def is_row_number(plain_name: str, values: Array) -> bool:
    """Return whether a named column was left out because it numbers or names the rows."""
    if plain_name.endswith("id") and values.dtype.kind in "iu" and bool((np.diff(values) == 1).all()):
        return True
    return plain_name in ROW_NAMES and values.dtype.kind != "f" and len(set(values.tolist())) == len(values)
