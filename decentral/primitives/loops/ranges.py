"""The loop that counts integers outside a range."""

from typing import Any

import numpy as np
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.loops.chunks import to_count


def count_outside(integers: Tensor, low: int, high: int, mask: int = -1) -> Any:
    if not integers.is_contiguous():
        return NotImplemented
    return to_count(_count_outside(integers.numpy().ravel(), low, high, mask))


@jit
def _count_outside(integers: Any, low: Any, high: Any, mask: Any) -> Any:
    integer = integers.dtype.type
    lowest = integer(low)
    highest = integer(high)
    for i in range(integers.size):  # the extremes are found several times faster than a count, which is mostly 0
        masked = integer(integers[i] & integer(mask))
        lowest = min(lowest, masked)
        highest = max(highest, masked)
    count = np.int64(0)
    if lowest < low or highest > high:
        for i in range(integers.size):
            count += not low <= integers[i] & mask <= high
    return count
