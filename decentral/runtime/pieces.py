"""Large vectors travel and are averaged in pieces, so that no buffer has the size of the model."""

from torch import Tensor

LARGE_BYTES = 1 << 26
"""A vector of up to this size is not split, which is fastest."""
PIECE_BYTES = 1 << 21
"""Size of the pieces of a larger vector."""
PIECES_IN_FLIGHT = 3
"""Number of pieces of a vector that may be under way at one time."""


def split_large(x: Tensor) -> list[slice]:
    """Return the slices that divide `x: (d,)` into pieces; a single slice if `x` is not large."""
    length = PIECE_BYTES // x.element_size() if x.nbytes > LARGE_BYTES else max(len(x), 1)
    return [slice(start, start + length) for start in range(0, max(len(x), 1), length)]
