"""Signs as packed bits, lowest first, where a set bit is minus."""

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.primitives.bits import pack_bits, unpack_bits
from decentral.primitives.dispatch import primitive
from decentral.primitives.ranges import count_nonfinite


@primitive(loop=True)
def pack_signs_(out: Tensor, values: Tensor) -> None:
    """Write the sign bits of `values: (n,)` to `out: (ceil(n / 8),)`."""
    out.copy_(pack_bits(values.signbit(), 1))


@primitive(loop=True)
def add_signed_(target: Tensor, weight: float | None, signs: Tensor, row: Tensor) -> None:
    """Compute `target[i] += weight * ±row[i mod m]` in the target's dtype, or without a weight write `±row[i mod m]`.

    Args:
        target: `(n,)`, rows of m elements, of which the last may be shorter.
        signs: `(rows, bytes)` uint8, for each of its rows.
        row: `(m,)`.
    """
    terms = row.to(target.dtype) if weight is None else row.to(target.dtype) * weight
    signed = torch.where(_unpack_rows(signs, len(row)), -terms, terms).view(-1)[: len(target)]
    if weight is None:
        target.copy_(signed)
    else:
        target.add_(signed)


@primitive(loop=True)
def sum_signed_(row: Tensor, signs: Tensor, values: Tensor, reference: Tensor | None = None) -> Tensor:
    """Make `row[j]` the sum of `±(values - reference)[i]` over all i mod m = j: the transpose of `add_signed_`.

    The order of a sum, and so its rounding, depends on the device.

    Returns:
        `(1,)` int64: how many elements are not finite.
    """
    vector = values if reference is None else values - reference
    rows = pad(vector, (0, -len(vector) % len(row))).view(-1, len(row))
    torch.sum(torch.where(_unpack_rows(signs, len(row)), -rows, rows), 0, out=row)
    return count_nonfinite(vector)


def _unpack_rows(signs: Tensor, length: int) -> Tensor:
    return unpack_bits(signs.reshape(-1), 1, 8 * signs.numel()).view(torch.bool).view(len(signs), -1)[:, :length]
