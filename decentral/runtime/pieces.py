"""Large vectors travel and are averaged in pieces, so that no buffer has the size of the model.

All nodes of a run must cut a vector alike, also if their devices differ. So they agree on one type of device at its
start: pass `RunInfo.piece_device`, or `Driver.get_piece_device`, and not the device of the vector.
"""

from torch import Tensor

LARGE_BYTES = 1 << 26
"""A vector of up to this size is not split, which is fastest."""
PIECE_BYTES = 1 << 21
"""Size of the pieces of a larger vector in CPU memory, which stay in the processor's cache."""
GPU_PIECE_BYTES = 1 << 26
"""Size of the pieces on a GPU, where Python takes longer to begin the work on a small piece than the GPU to do it."""
PIECES_IN_FLIGHT = 3
"""Number of pieces of a vector that may be under way at one time."""
_MOST_JOINED = 8
_FEWEST_MIXED = 32


def choose_piece_bytes(device_type: str) -> int:
    """Return the size of the pieces of a large vector on a type of device, such as "cuda"."""
    return PIECE_BYTES if device_type == "cpu" else GPU_PIECE_BYTES


def count_joined(nbytes: int, device_type: str) -> int:
    """Return how many pieces of a large vector are mixed as one, each time at most a 32nd of the vector.

    A piece drives Python's own data out of the core's cache, so the calls for the next take a millisecond.
    """
    return min(max(nbytes // (_FEWEST_MIXED * PIECE_BYTES), 1), _MOST_JOINED) if device_type == "cpu" else 1


def split_large(x: Tensor, device_type: str, joined: int = 1) -> list[slice]:
    """Return the slices that divide `x: (d,)` into pieces for a type of device; a single slice if `x` is not large."""
    length = joined * choose_piece_bytes(device_type) // x.element_size() if x.nbytes > LARGE_BYTES else max(len(x), 1)
    return [slice(start, start + length) for start in range(0, max(len(x), 1), length)]
