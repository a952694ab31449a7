"""Random numbers that depend only on their index and a seed, so that all nodes and devices draw the same ones."""

from torch import Tensor

_WORD = 0xFFFFFFFF


def draw_words(indices: Tensor, low: int | Tensor, high: int = 0) -> Tensor:
    """Return 32 random bits for each index, as int64. `low` and `high` are the halves of the seed.

    The hash is Wellons' lowbias32, with `high` added between its multiplications, so that the numbers of two seeds are
    no shifted copies of each other.
    """
    words = (indices + low) & _WORD
    words = ((words ^ (words >> 16)) * 0x7FEB352D + high) & _WORD
    words = ((words ^ (words >> 15)) * 0x846CA68B) & _WORD
    return words ^ (words >> 16)
