"""Packs and unpacks integers: widths that divide a byte by loops that are vectorized, and others one by one."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.bits import choose_code_dtype, count_packed_bytes


def pack_bits(codes: Tensor, bits: int) -> Tensor:
    packed = torch.empty(count_packed_bytes(len(codes), bits), dtype=torch.uint8, device="cpu")
    if codes.dtype == torch.bool:
        codes = codes.view(torch.uint8)
    words = codes.to(choose_code_dtype(bits)).contiguous().numpy()
    whole = _count_vectorized(len(words), bits)
    if whole:
        pack_bytes(packed.numpy(), words[:whole], bits)
    if whole < len(words):
        _pack_serially(packed.numpy()[whole * bits // 8 :], words[whole:], bits)
    return packed


def unpack_bits(packed: Tensor, bits: int, size: int) -> Tensor:
    codes = torch.empty(size, dtype=choose_code_dtype(bits), device="cpu")
    content = packed.contiguous().numpy()
    assert len(content) >= count_packed_bytes(size, bits)
    whole = _count_vectorized(size, bits)
    if whole:
        unpack_bytes(codes.numpy()[:whole], content, bits)
    if whole < size:
        _unpack_serially(codes.numpy()[whole:], content[whole * bits // 8 :], bits)
    return codes


def _count_vectorized(size: int, bits: int) -> int:
    return 0 if 8 % bits else size - size % (8 // bits)


@jit
def pack_bytes(packed: Any, codes: Any, bits: Any) -> None:
    """Pack codes of uint8 that fill whole bytes at 1, 2, 4 or 8 bits."""
    count = codes.size * bits >> 3
    if bits == 8:
        for i in range(count):
            packed[i] = codes[i]
    elif bits == 4:
        for i in range(count):
            packed[i] = codes[2 * i] & 15 | codes[2 * i + 1] << 4
    elif bits == 2:
        for i in range(count):
            low = codes[4 * i] & 3 | (codes[4 * i + 1] & 3) << 2
            packed[i] = low | (codes[4 * i + 2] & 3) << 4 | codes[4 * i + 3] << 6
    else:
        words = codes.view(np.uint64)
        for i in range(count):  # the product gathers the lowest bit of each byte in the highest byte
            packed[i] = (words[i] & np.uint64(0x0101010101010101)) * np.uint64(0x0102040810204080) >> np.uint64(56)


@jit
def unpack_bytes(codes: Any, packed: Any, bits: Any) -> None:
    """Fill `codes` with what `pack_bytes` has packed."""
    count = codes.size * bits >> 3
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
            byte = packed[i]
            for place in range(4):
                codes[4 * i + place] = byte >> 2 * place & 3
    else:
        words = codes.view(np.uint64)
        for i in range(count):  # the product has a copy of seven bits every seven places, so no two overlap
            low = np.uint64(packed[i] & 0x7F) * np.uint64(0x0000040810204081) & np.uint64(0x0001010101010101)
            words[i] = low | np.uint64(packed[i] >> 7) << np.uint64(56)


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
