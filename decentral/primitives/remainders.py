"""Keeps a wide vector `(n,)` up to date with parameters that hold its rounding, and what that rounding has lost."""

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive

MOST_PARTS, LEAST_PART = 64, 1 << 20
"""Parts in which torch's operations take a vector, so that temporaries are small, and the fewest numbers of one."""


@primitive(loop=True, kernel=True)
def adopt_rounded_(vector: Tensor, rounded: Tensor, keeps_remainder: bool) -> None:
    """Follow a change of the rounded numbers.

    Args:
        keeps_remainder: True to make the vector the rounded numbers plus the remainder of its own rounding, which is
            exact. False to copy those of the rounded numbers that are not its rounding.
    """
    length = max(-(-len(vector) // MOST_PARTS), LEAST_PART)
    for wide, narrow in zip(vector.split(length), rounded.split(length), strict=True):  # type: ignore[no-untyped-call]
        if keeps_remainder:
            before = wide.to(narrow.dtype).to(wide.dtype)
            torch.add(torch.sub(wide, before, out=before), narrow, out=wide)
        else:
            torch.where(wide.to(narrow.dtype) == narrow, wide, narrow, out=wide)
