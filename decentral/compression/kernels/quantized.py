"""GPU kernels for int8, with the same messages as in main memory; blocks above MAX_BLOCK take a pass for the maxima."""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.gpu_dispatch import Parsed
from decentral.compression.kernels.sign import has_invalid_scale
from decentral.compression.random_key import RandomKey, halves
from decentral.primitives.kernels.device_functions import (
    count_unsendable,
    divide,
    load_difference,
    magnitude_keys,
    random_bits_16,
    update_target,
)
from decentral.primitives.kernels.launch import TILE, float64_bits, kernel, launch, tl, to_int32
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile

MAX_BLOCK = TILE
"""Size of the largest block that one program can process."""


class Parts(NamedTuple):
    codes: Tensor  # (d,) int8
    scales: Tensor  # one for each block


@dataclass(frozen=True)
class QuantizedKernels:
    """Kernels for vectors `(size,)` in blocks of `span`, with levels of `unit` times the block's scale."""

    size: int
    span: int
    unit: float
    stochastic: bool

    @property
    def _blocks(self) -> int:
        return -(-self.size // self.span)

    @property
    def _tiles(self) -> int:
        return -(-self.size // TILE)

    def encode(
        self, x: Tensor, reference: Tensor | None, target: Tensor | None, step: float, out: Tensor, key: RandomKey
    ) -> Tensor:
        unsendable = torch.zeros(1, dtype=torch.int64, device=x.device)
        scales = torch.zeros(self._blocks, device=x.device)
        compared = x if reference is None else reference
        present = {"HAS_REFERENCE": reference is not None, "SPAN": self.span}
        shape = {**present, "HAS_TARGET": target is not None, "RANDOM": self.stochastic}
        vectors = (x, compared, x if target is None else target, float64_bits(step), scales, out, unsendable, self.size)
        rest = (self.unit, *(to_int32(half) for half in halves(key.node_stream)))
        if self.span <= MAX_BLOCK:
            width = 1 << (self.span - 1).bit_length()
            rows = TILE // width
            programs = -(-self._blocks // rows)
            launch(_encode_blocks, programs, x.device, *vectors, *rest, **shape, ROWS=rows, WIDTH=width)
        else:
            parts = -(-self.span // TILE)
            maxima = (x, compared, scales.view(torch.int32), self.size, parts)
            launch(_compute_maxima, self._blocks * parts, x.device, *maxima, **present, TILE=TILE)
            launch(_encode_tiles, self._tiles, x.device, *vectors, *rest, **shape, TILE=TILE)
            # Scales that are too small to divide by are sent as zeros, as in main memory.
            scales.masked_fill_(scales * 2.0**120 < 1, 0)
        out[self.size :] = scales.view(torch.uint8)
        return unsendable

    def parse(self, message: Tensor, key: RandomKey) -> Parsed:  # noqa: ARG002
        codes = message[: self.size].view(torch.int8)
        scales = message[self.size :].clone().view(torch.float32)
        lowest = torch.zeros(1, dtype=torch.int64, device=message.device)
        launch(_count_lowest, self._tiles, message.device, codes, lowest, self.size, TILE=TILE)
        flaw = "found the level -128, or a scale that is negative or not finite"
        return Parsed(Parts(codes, scales), (lowest > 0).any() | has_invalid_scale(scales), flaw)

    def decode(self, parts: Parts, target: Tensor, weight: float, adding: bool, key: RandomKey) -> None:  # noqa: ARG002
        arguments = (*parts, target, float64_bits(weight), self.size, self.unit)
        launch(_decode, self._tiles, target.device, *arguments, ADDING=adding, SPAN=self.span, TILE=TILE)


@kernel
def _scale_of(keys: tl.tensor) -> tl.tensor:
    """Return the scale of a block from its largest key: 0 if it is too small to divide by."""
    scale = keys.to(tl.float32, bitcast=True)
    return tl.where(scale * 1.329227995784916e36 < 1, 0.0, scale)  # 2^120


@kernel
def _round_to_levels(
    u: tl.tensor, scale: tl.tensor, at: tl.tensor, low: tl.tensor, high: tl.tensor, RANDOM: tl.constexpr
) -> tl.tensor:
    divisor = tl.where(scale > 0, scale, 1.0)
    inverse = tl.where(scale > 0, divide(tl.full(divisor.shape, 127.0, tl.float32), divisor) * (1 - 2.0**-22), 0.0)
    if RANDOM:  # floor(t + r) as the integer part of t + (128 + r)
        raised = (random_bits_16(low, high, at) | 0x43000000).to(tl.float32, bitcast=True)
        return (u * inverse + raised).to(tl.int32) - 128
    # The low bits of t + 1.5 2^23 are the nearest integer, ties to even.
    return (u * inverse + 12582912.0).to(tl.int32, bitcast=True) - 0x4B400000


@kernel
def _write_levels(
    u: tl.tensor,
    scale: tl.tensor,
    first: tl.tensor,
    offsets: tl.tensor,
    count: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    codes: tl.tensor,
    unit: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    HAS_TARGET: tl.constexpr,
    RANDOM: tl.constexpr,
) -> None:
    levels = _round_to_levels(u, scale, first + offsets, low, high, RANDOM)
    store_tile(codes, first, offsets, count, levels.to(tl.uint8))
    if HAS_TARGET:
        update_target(target, first, offsets, count, weight, levels.to(tl.float32) * (scale * unit), True)


@kernel
def _encode_blocks(
    x: tl.tensor,
    reference: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    scales: tl.tensor,
    codes: tl.tensor,
    unsendable: tl.tensor,
    size: tl.tensor,
    unit: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    HAS_TARGET: tl.constexpr,
    RANDOM: tl.constexpr,
    SPAN: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    block = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    first, count = locate_tile(size, ROWS * SPAN)
    column = tl.arange(0, WIDTH)[None, :]
    offsets = tl.arange(0, ROWS)[:, None] * SPAN + column
    if SPAN < WIDTH:
        offsets = tl.where(column < SPAN, offsets, count)
    u = load_difference(x, reference, first, offsets, count, HAS_REFERENCE)
    keys = magnitude_keys(u)
    count_unsendable(unsendable, keys, 0x7F800000)
    scale = _scale_of(tl.max(keys, axis=1))
    tl.store(scales + block, scale, mask=block * SPAN < size)
    spread = tl.broadcast_to(scale[:, None], (ROWS, WIDTH))
    _write_levels(u, spread, first, offsets, count, target, weight, codes, unit, low, high, HAS_TARGET, RANDOM)


@kernel
def _compute_maxima(
    x: tl.tensor,
    reference: tl.tensor,
    maxima: tl.tensor,
    size: tl.tensor,
    parts: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    SPAN: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    program = tl.program_id(0).to(tl.int64)
    block = program // parts
    skipped = (program % parts) * TILE
    first = block * SPAN + skipped
    count = tl.minimum(SPAN - skipped, size - first)
    u = load_difference(x, reference, first, tl.arange(0, TILE), count, HAS_REFERENCE)
    tl.atomic_max(maxima + block, tl.max(magnitude_keys(u)))


@kernel
def _block_indices(first: tl.tensor, SPAN: tl.constexpr, TILE: tl.constexpr) -> tl.tensor:
    """Return each number's block, divided in 32 bits, since 64-bit division would cost more than all the rest."""
    within = (first % SPAN).to(tl.uint32) + tl.arange(0, TILE).to(tl.uint32)
    return first // SPAN + (within // SPAN).to(tl.int64)


@kernel
def _encode_tiles(
    x: tl.tensor,
    reference: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    scales: tl.tensor,
    codes: tl.tensor,
    unsendable: tl.tensor,
    size: tl.tensor,
    unit: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    HAS_TARGET: tl.constexpr,
    RANDOM: tl.constexpr,
    SPAN: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    u = load_difference(x, reference, first, offsets, count, HAS_REFERENCE)
    count_unsendable(unsendable, magnitude_keys(u), 0x7F800000)
    scale = _scale_of(
        tl.load(scales + _block_indices(first, SPAN, TILE), mask=offsets < count, other=0.0).to(tl.int32, bitcast=True)
    )
    _write_levels(u, scale, first, offsets, count, target, weight, codes, unit, low, high, HAS_TARGET, RANDOM)


@kernel
def _count_lowest(codes: tl.tensor, lowest: tl.tensor, size: tl.tensor, TILE: tl.constexpr) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    levels = load_tile(codes, first, offsets, count).to(tl.int32)
    count_unsendable(lowest, -levels, 128)


@kernel
def _decode(
    codes: tl.tensor,
    scales: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    size: tl.tensor,
    unit: tl.tensor,
    ADDING: tl.constexpr,
    SPAN: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    levels = load_tile(codes, first, offsets, count).to(tl.float32)
    worth = tl.load(scales + _block_indices(first, SPAN, TILE), mask=offsets < count, other=0.0) * unit
    update_target(target, first, offsets, count, weight, levels * worth, ADDING)
