"""Packs integers of any width without gaps: lowest bits first, and the last byte filled with zeros."""

from functools import cache
from math import gcd

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.primitives.dispatch import primitive

_WORDS = {1: torch.int64, 2: torch.int32, 4: torch.int16}
"""By the bits of a code, the integers that have a byte for each code of a packed byte."""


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
    if bits not in _WORDS:
        return _regroup(codes.to(choose_code_dtype(bits)), bits, 8)
    digits = codes.view(torch.uint8) if codes.dtype == torch.bool else codes.to(torch.uint8) & ((1 << bits) - 1)
    count = 8 // bits
    words = pad(digits, (0, -len(digits) % count)).view(_WORDS[bits])
    top = 8 * (count - 1)
    # The product has all of a word's codes in its highest byte. torch is slow along a short dimension.
    return ((words * sum(1 << top - k * (8 - bits) for k in range(count))) >> top).to(torch.uint8)


@primitive(loop=True)
def unpack_bits(packed: Tensor, bits: int, size: int) -> Tensor:
    """Return the `size` integers that `pack_bits` has packed. None is negative; see `choose_code_dtype`."""
    packed = packed[: count_packed_bytes(size, bits)]
    if bits in _WORDS and packed.is_cpu:
        return _tabulate_bytes(bits).index_select(0, packed.int()).view(torch.uint8)[:size]
    return _regroup(packed, 8, bits)[:size]


@cache
def _tabulate_bytes(bits: int) -> Tensor:
    """Return for each of the 256 bytes a word whose bytes are its codes."""
    return _regroup(torch.arange(256, dtype=torch.uint8, device="cpu"), 8, bits).view(_WORDS[bits])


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
