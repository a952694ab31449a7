"""Kernels of the block quantizer for scales that are norms, in float32 and with codes of up to 8 bits.

One kernel measures pieces of blocks, one joins them to norms, and one rounds. Sums are in float64, as in CPU memory,
but in another order, so about one norm in 10^7 differs. A message has its norms, so all nodes decode the same bits.
"""

from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.primitives import quantizer as definition
from decentral.primitives.bits import pack_bits, unpack_bits
from decentral.primitives.kernels.device_functions import divide, magnitude_keys
from decentral.primitives.kernels.launch import TILE, float64_bits, kernel, launch, tl
from decentral.primitives.kernels.random_words import draw_words, split_stream
from decentral.primitives.kernels.ranges import add_count, take_counter
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile
from decentral.primitives.kernels.weighted_sum import add_to_tile
from decentral.primitives.placement import upload
from decentral.primitives.quantizer import Blocks, Quantizer

PIECE = 1024
"""The most elements of a block that one program measures."""
LEAST_SCALE = tl.constexpr(definition.LEAST_SCALE)
BELOW_ONE = tl.constexpr(definition.BELOW_ONE)
INFINITY_KEY = tl.constexpr(0x7F800000)


class _Tables(NamedTuple):
    """Where the blocks of a vector lie. Each table ends with the value for the vector's end."""

    piece_starts: Tensor
    first_pieces: Tensor  # of each block
    block_starts: Tensor
    first_blocks: Tensor  # of each tile
    span: int  # the length of equal blocks that are shorter than a tile, which are found by a division; otherwise 0


def quantize_(
    values: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    stream: int = 0,
    reference: Tensor | None = None,
    target: Tensor | None = None,
    step: float = 1.0,
    units: tuple[float, ...] | None = None,
) -> Any:
    if not _is_covered(quantizer, scales, values, codes, reference, target):
        return NotImplemented
    device = values.device
    size = len(values)
    tables = _build_tables(size, blocks, device)
    pieces = len(tables.piece_starts) - 1
    partials = torch.empty(pieces, dtype=torch.float64, device=device)
    unsendable = take_counter(device)
    vectors = (values, values if reference is None else reference)
    rule = {"RULE": quantizer.scale, "PIECE": PIECE}
    measured = (*vectors, tables.piece_starts, partials, unsendable)
    launch(_measure, pieces, device, *measured, HAS_REFERENCE=reference is not None, **rule)
    launch(_join, len(scales), device, partials, tables.first_pieces, tables.block_starts, scales, unsendable, **rule)
    bits = quantizer.bits
    written = torch.empty(size, dtype=torch.uint8, device=device) if 8 % bits else codes
    offset = 0 if quantizer.is_signed else int(quantizer.highest)
    update = (values if target is None else target, float64_bits(step), *_upload_units(quantizer, units, device))
    arguments = (*vectors, size, scales, written, float(quantizer.highest), offset, *split_stream(stream), *update)
    present = {"HAS_REFERENCE": reference is not None, "HAS_TARGET": target is not None}
    form = {"BITS": 8 if 8 % bits else bits, "IS_RANDOM": quantizer.rounding == "random", "TILE": TILE}
    launch(_round, -(-size // TILE), device, *arguments, *tables[2:], **present, **form)
    if written is not codes:
        codes.copy_(pack_bits(written, bits))
    torch.autograd.graph.increment_version((codes, scales) if target is None else (codes, scales, target))
    return unsendable


def dequantize_(
    target: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    weight: float | None = None,
    units: tuple[float, ...] | None = None,
) -> Any:
    if not _is_covered(quantizer, scales, target, codes):
        return NotImplemented
    device = target.device
    size = len(target)
    bits = quantizer.bits
    sign_bit = 1 << (bits - 1) if quantizer.is_signed else 0
    if 8 % bits:
        codes = unpack_bits(codes, bits, size)
        bits = 8
    levels = (codes, sign_bit, sign_bit or int(quantizer.highest), scales, *_upload_units(quantizer, units, device))
    arguments = (target, float64_bits(weight or 0.0), size, *levels, *_build_tables(size, blocks, device)[2:])
    launch(_decode, -(-size // TILE), device, *arguments, IS_ADDED=weight is not None, BITS=bits, TILE=TILE)
    torch.autograd.graph.increment_version(target)  # torch has not seen the write
    return None


def _is_covered(quantizer: Quantizer, scales: Tensor, *vectors: Tensor | None) -> bool:
    are_contiguous = all(vector is None or vector.is_contiguous() for vector in (scales, *vectors))
    return quantizer.bits <= 8 and scales.dtype == torch.float32 and are_contiguous


def _upload_units(quantizer: Quantizer, units: tuple[float, ...] | None, device: torch.device) -> tuple[Tensor, int]:
    """Return the units, and the distance between those of two blocks."""
    uploaded = upload(units or (quantizer.unit,), torch.float32, device)
    return uploaded, int(len(uploaded) > 1)


@lru_cache(maxsize=32)
def _build_tables(size: int, blocks: Blocks, device: torch.device) -> _Tables:
    if isinstance(blocks, int):
        starts = torch.arange(0, size + blocks, blocks, device="cpu").clamp_(max=size)
    else:
        starts = torch.tensor((0, *blocks), device="cpu").cumsum(0)
    counts = -(-starts.diff() // PIECE)
    first_pieces = torch.cat([counts.new_zeros(1), counts.cumsum(0)])
    shifts = (starts[:-1] - PIECE * first_pieces[:-1]).repeat_interleave(counts)
    piece_starts = torch.cat([shifts + PIECE * torch.arange(len(shifts), device="cpu"), starts[-1:]])
    tile_starts = torch.arange(0, size + TILE, TILE, device="cpu").clamp_(max=size - 1)
    first_blocks = torch.searchsorted(starts, tile_starts, right=True) - 1
    uploaded = [table.to(device, non_blocking=True) for table in (piece_starts, first_pieces, starts, first_blocks)]
    return _Tables._make([*uploaded, blocks if isinstance(blocks, int) and blocks < TILE else 0])


@kernel
def _load_difference(
    x: tl.tensor,
    reference: tl.tensor,
    first: tl.tensor,
    offsets: tl.tensor,
    count: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
) -> tl.tensor:
    u = load_tile(x, first, offsets, count)
    if HAS_REFERENCE:
        u = u - load_tile(reference, first, offsets, count)
    return u


@kernel
def _measure(
    x: tl.tensor,
    reference: tl.tensor,
    piece_starts: tl.tensor,
    partials: tl.tensor,
    unsendable: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    RULE: tl.constexpr,
    PIECE: tl.constexpr,
) -> None:
    piece = tl.program_id(0)
    first = tl.load(piece_starts + piece)
    count = (tl.load(piece_starts + piece + 1) - first).to(tl.int32)
    u = _load_difference(x, reference, first, tl.arange(0, PIECE), count, HAS_REFERENCE)
    keys = magnitude_keys(u)
    add_count(unsendable, keys >= INFINITY_KEY)
    keys = tl.where(keys < INFINITY_KEY, keys, 0)  # they are counted once, and not again with their norm
    if RULE == "largest":
        partial = tl.max(keys).to(tl.float32, bitcast=True).to(tl.float64)
    else:
        magnitudes = keys.to(tl.float32, bitcast=True).to(tl.float64)
        partial = tl.sum(magnitudes * magnitudes) if RULE == "l2" else tl.sum(magnitudes)
    tl.store(partials + piece, partial)


@kernel
def _join(
    partials: tl.tensor,
    first_pieces: tl.tensor,
    block_starts: tl.tensor,
    scales: tl.tensor,
    unsendable: tl.tensor,
    RULE: tl.constexpr,
    PIECE: tl.constexpr,
) -> None:
    block = tl.program_id(0)
    stop = tl.load(first_pieces + block + 1)
    lanes = tl.zeros((PIECE,), tl.float64)
    for start in range(tl.load(first_pieces + block), stop, PIECE):
        at = start + tl.arange(0, PIECE)
        loaded = tl.load(partials + at, mask=at < stop, other=0.0)
        lanes = tl.maximum(lanes, loaded) if RULE == "largest" else lanes + loaded
    if RULE == "mean":
        length = tl.load(block_starts + block + 1) - tl.load(block_starts + block)
        norm = (tl.sum(lanes) / length.to(tl.float64)).to(tl.float32)
    else:
        norm = (tl.max(lanes) if RULE == "largest" else tl.sqrt(tl.sum(lanes))).to(tl.float32)
        norm = tl.where(norm < LEAST_SCALE, 0.0, norm)
    tl.store(scales + block, norm)
    if magnitude_keys(norm) >= INFINITY_KEY:
        tl.atomic_add(unsendable, 1)


@kernel
def _find_blocks(
    first: tl.tensor, block_starts: tl.tensor, first_blocks: tl.tensor, span: tl.tensor, TILE: tl.constexpr
) -> tl.tensor:
    """Return the block of each element of this program's tile."""
    offsets = tl.arange(0, TILE)
    begun = tl.load(first_blocks + tl.program_id(0))
    blocks = tl.zeros((TILE,), tl.int64) + begun
    if span > 0:  # in 32 bits, since a division of 64 would cost more than all the rest
        within = (first - begun * span).to(tl.uint32) + offsets.to(tl.uint32)
        blocks += (within // span.to(tl.uint32)).to(tl.int64)
    else:
        for block in range(begun + 1, tl.load(first_blocks + tl.program_id(0) + 1) + 1):
            blocks += (first + offsets >= tl.load(block_starts + block)).to(tl.int64)
    return blocks


@kernel
def _round(
    x: tl.tensor,
    reference: tl.tensor,
    size: tl.tensor,
    scales: tl.tensor,
    codes: tl.tensor,
    highest: tl.tensor,
    offset: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    target: tl.tensor,
    step: tl.tensor,
    units: tl.tensor,
    unit_stride: tl.tensor,
    block_starts: tl.tensor,
    first_blocks: tl.tensor,
    span: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    HAS_TARGET: tl.constexpr,
    BITS: tl.constexpr,
    IS_RANDOM: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    inside = offsets < count
    u = _load_difference(x, reference, first, offsets, count, HAS_REFERENCE)
    blocks = _find_blocks(first, block_starts, first_blocks, span, TILE)
    norms = tl.load(scales + blocks, mask=inside, other=0.0)
    if BITS == 1:
        wide_codes = u.to(tl.int32, bitcast=True) >> 31
        levels = 2 * wide_codes + 1
    else:
        gains = divide(tl.zeros((TILE,), tl.float32) + highest, tl.where(norms > 0, norms, 1.0)) * BELOW_ONE
        positions = u * tl.where(norms > 0, gains, 0.0)
        if IS_RANDOM:  # these bits make a float32 of 128 + [0, 1)
            noise = ((draw_words(first + offsets, low, high) >> 16) | 0x43000000).to(tl.float32, bitcast=True)
            levels = (positions + noise).to(tl.int32) - 128
        else:  # the low bits of t + 1.5 2^23 are the nearest integer, ties to even
            levels = (positions + 12582912.0).to(tl.int32, bitcast=True) - 0x4B400000
        wide_codes = levels + offset.to(tl.int32)
    fields = tl.reshape(tl.where(inside, wide_codes & ((1 << BITS) - 1), 0), (TILE * BITS // 8, 8 // BITS))
    packed = tl.sum(fields << (BITS * tl.arange(0, 8 // BITS))[None, :], axis=1).to(tl.uint8)
    store_tile(codes, first * BITS // 8, tl.arange(0, TILE * BITS // 8), (count * BITS + 7) // 8, packed)
    if HAS_TARGET:
        worths = tl.load(units + blocks * unit_stride, mask=inside, other=0.0) * norms
        add_to_tile(target, first, offsets, count, step, levels.to(tl.float32) * worths)


@kernel
def _decode(
    target: tl.tensor,
    weight: tl.tensor,
    size: tl.tensor,
    codes: tl.tensor,
    sign_bit: tl.tensor,
    offset: tl.tensor,
    scales: tl.tensor,
    units: tl.tensor,
    unit_stride: tl.tensor,
    block_starts: tl.tensor,
    first_blocks: tl.tensor,
    span: tl.tensor,
    IS_ADDED: tl.constexpr,
    BITS: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    inside = offsets < count
    packed = load_tile(codes, first * BITS // 8, tl.arange(0, TILE * BITS // 8), (count * BITS + 7) // 8).to(tl.int32)
    fields = tl.reshape(packed[:, None] >> (BITS * tl.arange(0, 8 // BITS))[None, :], (TILE,)) & ((1 << BITS) - 1)
    levels = 1 - 2 * fields if BITS == 1 else (fields ^ sign_bit.to(tl.int32)) - offset.to(tl.int32)
    blocks = _find_blocks(first, block_starts, first_blocks, span, TILE)
    norms = tl.load(scales + blocks, mask=inside, other=0.0)
    values = levels.to(tl.float32) * (tl.load(units + blocks * unit_stride, mask=inside, other=0.0) * norms)
    if IS_ADDED:
        add_to_tile(target, first, offsets, count, weight, values)
    else:
        store_tile(target, first, offsets, count, values.to(target.dtype.element_ty))
