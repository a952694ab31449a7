"""The tile: the few blocks that the loops of trees and streams take through all their steps at once.

Each step is a simple loop of its own, since LLVM vectorizes no others. Three things make those loops fast:

- A tile is small, so the processor fetches the next one from main memory while it computes.
- All its arrays are fields of one record, so LLVM knows that they do not overlap.
- A block is 8 x 8 elements, and a loop over 8 lanes handles a row in each operation. The body of that loop must stay
  long, since LLVM unrolls a short one instead. And its function must be a `tile_step` that takes all
  `BLOCKS`, also at the end of a vector.
"""

from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from decentral.compiled import import_subroutine, subroutine
from decentral.primitives.quantizer import BLOCK, WIDE_BLOCK

uint = np.uintp
TILE = WIDE_BLOCK
"""Elements of a tile; one wide block, or four others."""
BLOCKS = TILE // BLOCK
LANES = 8

_FIELDS = np.dtype(
    [
        *[(name, np.float32, TILE) for name in ("values", "others", "factors")],
        ("codes", np.uint8, TILE),
        ("packed", np.uint8, TILE),
        *[(name, np.float32, BLOCKS * LANES) for name in ("products", "squares")],  # of each block and lane
        *[(name, np.float32, BLOCKS) for name in ("scales", "inverses", "gains")],
        ("signs", np.uint32, 2 * BLOCKS),
        ("drawn_signs", np.uint32, 32 * BLOCKS),
    ]
)
_PLACES: dict[str, Any] = dict(_FIELDS.fields or {})  # the dtype and the offset of each field
_PLACES |= {  # the same memory in wider words
    "wide_codes": ((np.uint16, TILE // 2), _PLACES["codes"][1]),
    "code_quads": ((np.uint32, TILE // 4), _PLACES["codes"][1]),
    "code_words": ((np.uint64, TILE // 8), _PLACES["codes"][1]),
    "packed_words": ((np.uint64, TILE // 8), _PLACES["packed"][1]),
}
_TILE = np.dtype(cast(Any, _PLACES))
LINE_BYTES = 64


view_address = import_subroutine("decentral.primitives.loops.addresses", "view_address")
tile_step = subroutine(forceinline=True)
"""Declares a subroutine that is optimized again within its caller. Only then is a loop over lanes vectorized."""


def create_tile() -> NDArray[Any]:
    """Return an array of one tile. It comes from Python, since numba would free an array whose record is in use."""
    return allocate_lines(1, _TILE)


def allocate_lines(size: int, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return zeros that begin with a cache line, so that no vector access touches two lines."""
    memory = np.zeros(size * dtype.itemsize + LINE_BYTES, np.uint8)
    return np.ndarray(size, dtype, memory, -memory.ctypes.data % LINE_BYTES)


@subroutine
def load_eight(array: Any, i: Any, stride: Any) -> Any:
    """Return eight elements of an array, from `i` on."""
    a, b, c, d, e, f, g, h = _list_eight(i, stride)
    return array[a], array[b], array[c], array[d], array[e], array[f], array[g], array[h]


@subroutine
def store_eight(array: Any, i: Any, stride: Any, eight: Any) -> None:
    """Write the elements that `load_eight` reads."""
    a, b, c, d, e, f, g, h = _list_eight(i, stride)
    array[a], array[b], array[c], array[d], array[e], array[f], array[g], array[h] = eight


@subroutine
def _list_eight(i: Any, stride: Any) -> Any:
    low = uint(i), uint(i + stride), uint(i + 2 * stride), uint(i + 3 * stride)
    return (*low, uint(i + 4 * stride), uint(i + 5 * stride), uint(i + 6 * stride), uint(i + 7 * stride))


@subroutine
def sum_eight(x: Any) -> Any:
    """Return the sum of eight numbers, whose halves are added until one is left."""
    return ((x[0] + x[4]) + (x[2] + x[6])) + ((x[1] + x[5]) + (x[3] + x[7]))


@subroutine
def multiply_eight(x: Any, y: Any) -> Any:
    """Return the products of two times eight numbers."""
    return x[0] * y[0], x[1] * y[1], x[2] * y[2], x[3] * y[3], x[4] * y[4], x[5] * y[5], x[6] * y[6], x[7] * y[7]


@subroutine
def add_eight(x: Any, y: Any) -> Any:
    """Return the sums of two times eight numbers."""
    return x[0] + y[0], x[1] + y[1], x[2] + y[2], x[3] + y[3], x[4] + y[4], x[5] + y[5], x[6] + y[6], x[7] + y[7]
