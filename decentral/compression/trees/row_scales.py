"""The scales of a factor's rows, in half a byte each: a power of 4, relative to the largest row of the node's matrix.

The quantizer gives all elements of a block the same error, and Adam would magnify it in small rows. So a row is divided
by its scale before it is sent. The code 0 stands for a row of zeros, which stays zero. The nodes take the largest of
their codes, so all have the same scales, and no node's row exceeds its scale's share of that node's largest row.
"""

import torch
from torch import Tensor

SCALE_BITS = 4
_LOW = 0x0F
_HIGH = 0xF0
_EXPONENT_SHIFT = 23
_LEAST_EXPONENT = 127 - 2 * _LOW  # in float32, of the code 0 if it were a power too


def encode_scales(peaks: Tensor) -> Tensor:
    """Return uint8 codes for `peaks: (matrices, rows)`, the largest magnitude of each row."""
    shares = (peaks / peaks.amax(1, keepdim=True)).nan_to_num_(1.0)
    codes = shares.log2_().div_(2).ceil_().add_(_LOW).clamp_(min=1)
    return codes.masked_fill_(peaks == 0, 0).to(torch.uint8)


def decode_scales(codes: Tensor) -> Tensor:
    """Return the scales of some codes, in float32."""
    exponents = codes.int().mul_(2).add_(_LEAST_EXPONENT).masked_fill_(codes == 0, 0)
    return (exponents << _EXPONENT_SHIFT).view(torch.float32)


def take_largest_scales(own: Tensor, received: Tensor) -> None:
    """Raise each half of a byte of `own: (n,)` to the largest of its column in `received: (rows, n)`."""
    rows = torch.cat([own[None], received])
    torch.bitwise_or(rows.amax(0) & _HIGH, (rows & _LOW).amax(0), out=own)
