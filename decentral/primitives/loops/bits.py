"""Packs and unpacks integers: widths that divide a byte by loops that are vectorized, and others one by one."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.bits import choose_code_dtype, count_packed_bytes


def pack_bits(codes: Tensor, bits: int) -> Tensor:
    packed = torch.empty(count_packed_bytes(len(codes), bits), dtype=torch.uint8, device="cpu")
    if codes.dtype == torch.bool:
        codes = codes.view(torch.uint8)
    words = codes.to(choose_code_dtype(bits)).contiguous().numpy()
    whole = _count_vectorized(len(words), bits)
    if whole:
        _pack_bytes(packed.numpy(), words[:whole], bits)
    if whole < len(words):
        _pack_serially(packed.numpy()[whole * bits // 8 :], words[whole:], bits)
    return packed


def unpack_bits(packed: Tensor, bits: int, size: int) -> Tensor:
    codes = torch.empty(size, dtype=choose_code_dtype(bits), device="cpu")
    content = packed.contiguous().numpy()
    assert len(content) >= count_packed_bytes(size, bits)
    whole = _count_vectorized(size, bits)
    if whole:
        _unpack_bytes(codes.numpy()[:whole], content, bits)
    if whole < size:
        _unpack_serially(codes.numpy()[whole:], content[whole * bits // 8 :], bits)
    return codes


def _count_vectorized(size: int, bits: int) -> int:
    return 0 if 8 % bits else size - size % (8 // bits)


@jit
def _pack_bytes(packed: Any, codes: Any, bits: Any) -> None:
    """Pack codes of uint8 that fill whole bytes at 1, 2, 4 or 8 bits."""
    fill_bytes(packed, codes.size * bits >> 3, codes, codes[: codes.size & ~3].view(np.uint32), bits)


@jit
def _unpack_bytes(codes: Any, packed: Any, bits: Any) -> None:
    """Fill `codes` with what `_pack_bytes` has packed."""
    split_bytes(packed, codes.size * bits >> 3, codes, codes[: codes.size & ~3].view(np.uint32), bits)


@subroutine(forceinline=True)
def fill_bytes(packed: Any, count: Any, codes: Any, quads: Any, bits: Any) -> None:
    """Pack codes into `count` bytes. `quads` is `codes` as uint32; making that view takes longer than a short loop."""
    if bits == 8:
        for i in range(count):
            packed[i] = codes[i]
    elif bits == 4:
        for i in range(count):
            packed[i] = codes[2 * i] & 15 | codes[2 * i + 1] << 4
    elif bits == 2:
        for i in range(count):
            packed[i] = np.uint32(np.uint32(quads[i] & 0x03030303) * np.uint32(0x01041040)) >> np.uint32(24)
    else:
        for i in range(count):
            packed[i] = _gather_bits(quads[2 * i]) | _gather_bits(quads[2 * i + 1]) << 4


@subroutine(forceinline=True)
def split_bytes(packed: Any, count: Any, codes: Any, quads: Any, bits: Any) -> None:
    """Undo `fill_bytes`."""
    if bits == 8:
        for i in range(count):
            codes[i] = packed[i]
    elif bits == 4:
        for i in range(count):
            byte = packed[i]
            codes[2 * i] = byte & 15
            codes[2 * i + 1] = byte >> 4
    elif bits == 2:
        for i in range(count):
            halves = np.uint32(packed[i] | packed[i] << 12)
            quads[i] = (halves | halves << 6) & 0x03030303
    else:
        for i in range(count):
            byte = packed[i]
            quads[2 * i] = _spread_bits(byte & 15)
            quads[2 * i + 1] = _spread_bits(byte >> 4)


@subroutine
def _gather_bits(quad: Any) -> Any:
    """Return the lowest bits of a word's four bytes, which the product moves to its top."""
    return np.uint32(np.uint32(quad & 0x01010101) * np.uint32(0x10204080)) >> np.uint32(28)


@subroutine
def _spread_bits(bits: Any) -> Any:
    """Return a word whose bytes are four bits. The product has a copy of them every seven places."""
    return np.uint32(np.uint32(bits) * np.uint32(0x00204081)) & np.uint32(0x01010101)


@jit
def _pack_serially(packed: Any, codes: Any, bits: Any) -> None:
    pending = np.int64(0)
    pending_bits = 0
    place = 0
    for code in codes:
        pending |= (np.int64(code) & ((1 << bits) - 1)) << pending_bits
        pending_bits += bits
        while pending_bits >= 8:
            packed[place] = pending
            pending >>= 8
            pending_bits -= 8
            place += 1
    if pending_bits:
        packed[place] = pending


@jit
def _unpack_serially(codes: Any, packed: Any, bits: Any) -> None:
    pending = np.int64(0)
    pending_bits = 0
    place = 0
    for i in range(codes.size):
        while pending_bits < bits:
            pending |= np.int64(packed[place]) << pending_bits
            pending_bits += 8
            place += 1
        codes[i] = pending & ((1 << bits) - 1)
        pending >>= bits
        pending_bits -= bits
