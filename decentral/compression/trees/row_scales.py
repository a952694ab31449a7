"""The scales of a factor's rows, in half a byte each: a power of 4, relative to the largest row of the node's matrix.

The quantizer gives all elements of a block the same error, and Adam would magnify it in small rows. So a row is divided
by its scale before it is sent. The code 0 stands for a row of zeros, which stays zero. The nodes take the largest of
their codes, so all have the same scales, and no node's row exceeds its scale's share of that node's largest row.
"""

import torch
from torch import Tensor

from decentral.primitives.bits import pack_bits, unpack_bits
from decentral.primitives.norms import LEAST_DIVISOR

SCALE_BITS = 4
_LOW = 0x0F
_HIGH = 0xF0


def find_shares(peaks: Tensor) -> Tensor:
    """Return `peaks: (matrices, rows)`, the largest magnitude of each row, relative to the largest of its matrix."""
    return peaks / peaks.amax(1, keepdim=True).clamp_(min=LEAST_DIVISOR)


class ScaleCode:
    """Turns the shares of rows into bytes, and these into scales, on one device."""

    def __init__(self, device: torch.device) -> None:
        scales = [0.0, *(4.0 ** (code - _LOW) for code in range(1, _LOW + 1))]
        self._scales = torch.tensor(scales, dtype=torch.float32, device="cpu").to(device, non_blocking=True)

    def pack(self, shares: Tensor) -> Tensor:
        """Return the codes of `shares: (n,)`, two in a byte. NaN gets the largest, so an overflow reaches all nodes."""
        codes = torch.bucketize(shares, self._scales[:-1], out_int32=True)
        return pack_bits.definition(codes, SCALE_BITS)  # the loop would make a step wait for numba

    def unpack(self, packed: Tensor, size: int) -> Tensor:
        """Return the `(size,)` scales of some codes."""
        return self._scales.index_select(0, unpack_bits.definition(packed, SCALE_BITS, size).int())


def take_largest_scales(own: Tensor, received: Tensor) -> None:
    """Raise each half of a byte of `own: (n,)` to the largest of its column in `received: (rows, n)`."""
    rows = torch.cat([own[None], received])
    torch.bitwise_or(rows.amax(0) & _HIGH, (rows & _LOW).amax(0), out=own)
