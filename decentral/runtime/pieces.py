"""Large vectors travel and are averaged in pieces, so that no buffer has the size of the model."""

from torch import Tensor

LARGE_BYTES = 1 << 26
"""A vector of up to so many is one piece, which is fastest."""
PIECE_BYTES = 1 << 21
PIECES_IN_FLIGHT = 3


def split_large(x: Tensor) -> list[slice]:
    """Return the pieces of `x: (d,)`."""
    length = PIECE_BYTES // x.element_size() if x.nbytes > LARGE_BYTES else max(len(x), 1)
    return [slice(start, start + length) for start in range(0, max(len(x), 1), length)]
