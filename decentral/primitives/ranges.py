"""Counts the elements that lie outside a range, to check vectors and messages. A count stays on their device."""

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_INFINITY_BITS = {
    torch.float16: 0x7C00,
    torch.bfloat16: 0x7F80,
    torch.float32: 0x7F80_0000,
    torch.float64: 0x7FF0_0000_0000_0000,
}


@primitive(loop=True, kernel=True)
def count_outside(integers: Tensor, low: int, high: int, mask: int = -1) -> Tensor:
    """Count the elements of `integers & mask` below `low` or above `high`, which their dtype holds: `(1,)` int64."""
    masked = integers if mask == -1 else integers & mask
    return ((masked < low) | (masked > high)).sum().view(1)


def count_nonfinite(values: Tensor) -> Tensor:
    """Count the floating-point values that are infinite or NaN: `(1,)` int64."""
    infinity = _INFINITY_BITS[values.dtype]
    return count_outside(view_as_integers(values), 0, infinity - 1, infinity)


def count_invalid_scales(scales: Tensor) -> Tensor:
    """Count the scales that are not finite, or negative, which negative zero is: `(1,)` int64."""
    return count_outside(view_as_integers(scales), 0, _INFINITY_BITS[scales.dtype] - 1)


def view_as_integers(values: Tensor) -> Tensor:
    """View the bits of floating-point values as signed integers of the same width."""
    return values.view(_INTEGERS[values.itemsize])
