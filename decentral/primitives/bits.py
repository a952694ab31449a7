"""Packs integers of any width without gaps: lowest bits first, and the last byte filled with zeros."""

from math import gcd

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.primitives.dispatch import primitive


def count_packed_bytes(size: int, bits: int) -> int:
    """Return the bytes that `size` integers of so many bits take."""
    return (size * bits + 7) // 8


def choose_code_dtype(bits: int) -> torch.dtype:
    """Return the dtype in which `unpack_bits` returns integers of so many bits."""
    if bits <= 8:
        return torch.uint8
    return torch.int32 if bits < 32 else torch.int64


@primitive(loop=True)
def pack_bits(codes: Tensor, bits: int) -> Tensor:
    """Pack the lowest `bits` bits, up to 32, of each of `codes: (n,)`, which are integers or bool; return uint8."""
    return _regroup(codes.to(choose_code_dtype(bits)), bits, 8)


@primitive(loop=True)
def unpack_bits(packed: Tensor, bits: int, size: int) -> Tensor:
    """Return the `size` integers that `pack_bits` has packed. None is negative; see `choose_code_dtype`."""
    return _regroup(packed[: count_packed_bytes(size, bits)], 8, bits)[:size]


def _regroup(words: Tensor, old_bits: int, new_bits: int) -> Tensor:
    """Cut integers into digits of a width that both widths share, and join those to new integers."""
    width = gcd(old_bits, new_bits)
    dtype = choose_code_dtype(new_bits)
    shifts = torch.arange(0, old_bits, width, dtype=words.dtype, device=words.device)
    digits = ((words[:, None] >> shifts) & ((1 << width) - 1)).to(dtype).view(-1)
    if width == new_bits:
        return digits
    shifts = torch.arange(0, new_bits, width, dtype=dtype, device=words.device)
    rows = pad(digits, (0, -len(digits) % len(shifts))).view(-1, len(shifts))
    return (rows << shifts).sum(1, dtype=dtype)
