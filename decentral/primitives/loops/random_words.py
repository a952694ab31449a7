"""The hash of `random_words.py`, for other loops."""

from typing import Any

import numpy as np

from decentral.compiled import subroutine


@subroutine
def draw_word(index: Any, low: Any, high: Any) -> Any:
    """Return the 32 random bits of an index. All are uint32; numba would widen each result that is not cast."""
    word = np.uint32(index + low)
    word = np.uint32((word ^ (word >> np.uint32(16))) * np.uint32(0x7FEB352D) + high)
    word = np.uint32((word ^ (word >> np.uint32(15))) * np.uint32(0x846CA68B))
    return np.uint32(word ^ (word >> np.uint32(16)))
