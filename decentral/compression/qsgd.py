"""What the two implementations of QSGD share: the norms of groups of numbers, and the bound on the variance.

`quantized.Quantizer` is the fast one, for 2, 4 or 8 bits and groups of equal size. `level_quantized.LevelQuantizer`
takes any number of levels and any groups. They round with other random numbers and pack their levels differently, so
one cannot replace the other without changing results.
"""

from math import sqrt
from typing import Any

import numpy as np

from decentral.compiled import jit
from decentral.compression.compiled_passes import LANES, add_squares, drain_lanes, load_difference
from decentral.interface.fused_loops import CHUNK


def compute_omega(group_size: int, levels: int) -> float:
    """Return omega, the bound on E |C(x) - x|^2 / |x|^2, for s = `levels` and `group_size` numbers that share a norm.

    It also bounds the error of rounding to the nearest level.
    """
    return min(group_size / (4 * levels**2), sqrt(group_size) / levels)


@jit
def compute_norms(x: Any, reference: Any, ends: Any, by_maximum: Any, norms: Any, limit: Any) -> Any:
    """Compute the norm of each group of `x - reference`, and return how many of its numbers are not finite.

    Args:
        ends: the index after each group's last number.
        by_maximum: True for the maximum norm, False for the 2-norm.
        norms: zeros, one for each group, which receive the result.
        limit: what `infinity_key` returns for the type of x.
    """
    u = np.empty(CHUNK, x.dtype)
    lanes = np.zeros(LANES)
    unsendable = 0
    begin = 0
    for group in range(ends.size):
        for start in range(begin, ends[group], CHUNK):
            chunk = u[: ends[group] - start]
            unsendable += load_difference(chunk, x, reference, start, limit)
            if by_maximum:
                for i in range(chunk.size):
                    norms[group] = max(norms[group], abs(chunk[i]))
            else:
                add_squares(lanes, chunk)
        if not by_maximum:
            norms[group] = np.sqrt(drain_lanes(lanes))
        begin = ends[group]
    return unsendable
