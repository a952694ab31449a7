"""GPU kernels for numbers that are rounded to 16 bits or not compressed."""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from decentral.compression.gpu_dispatch import Parsed
from decentral.compression.random_key import RandomKey
from decentral.primitives.kernels.device_functions import (
    count_unsendable,
    load_difference,
    magnitude_keys,
    update_target,
)
from decentral.primitives.kernels.launch import TILE, align, float64_bits, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile

_FORMATS = {"bf16": (torch.int16, 0x7F80), "fp16": (torch.int16, 0x7C00), "none": (torch.int32, 0x7F800000)}
"""By format: the integer dtype of bit patterns, and the pattern of infinity."""


@dataclass(frozen=True)
class CastKernels:
    """Kernels for vectors `(size,)`, whose numbers round to infinity from the key `limit` on."""

    size: int
    format: Literal["bf16", "fp16", "none"]
    limit: int = 0x7F800000

    @property
    def _tiles(self) -> int:
        return -(-self.size // TILE)

    def encode(
        self,
        x: Tensor,
        reference: Tensor | None,
        target: Tensor | None,
        step: float,
        out: Tensor,
        key: RandomKey,  # noqa: ARG002
    ) -> Tensor:
        unsendable = torch.zeros(1, dtype=torch.int64, device=x.device)
        content = align(out)
        vectors = (x, x if reference is None else reference, x if target is None else target, float64_bits(step))
        present = {"HAS_REFERENCE": reference is not None, "HAS_TARGET": target is not None}
        patterns = content.view(_FORMATS[self.format][0])
        constants = {"LIMIT": self.limit, "FORMAT": self.format, "TILE": TILE}
        launch(_encode, self._tiles, x.device, *vectors, patterns, unsendable, self.size, **present, **constants)
        if content is not out:
            out.copy_(content)
        return unsendable

    def parse(self, message: Tensor, key: RandomKey) -> Parsed:  # noqa: ARG002
        integers, infinity = _FORMATS[self.format]
        patterns = align(message).view(integers)
        beyond = torch.zeros(1, dtype=torch.int64, device=message.device)
        highest = torch.iinfo(integers).max
        launch(
            _count_infinite,
            self._tiles,
            message.device,
            patterns,
            beyond,
            self.size,
            highest,
            INFINITY=infinity,
            TILE=TILE,
        )
        return Parsed(patterns, beyond, "found values that are not finite; required: finite values")

    def decode(self, parts: Tensor, target: Tensor, weight: float, adding: bool, key: RandomKey) -> None:  # noqa: ARG002
        arguments = (parts, target, float64_bits(weight), self.size)
        launch(_decode, self._tiles, target.device, *arguments, ADDING=adding, FORMAT=self.format, TILE=TILE)


def adopt_rounded_(vector: Tensor, rounded: Tensor, *, keeps_remainder: bool) -> None:
    """Do what the functions of `remainders` do, for vectors `(n,)` of float32 and of bfloat16."""
    size = len(vector)
    patterns = rounded.view(torch.int16)
    launch(_adopt, -(-size // TILE), vector.device, vector, patterns, size, KEEPS_REMAINDER=keeps_remainder, TILE=TILE)


@kernel
def _adopt(
    vector: tl.tensor, patterns: tl.tensor, size: tl.tensor, KEEPS_REMAINDER: tl.constexpr, TILE: tl.constexpr
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    value = load_tile(vector, first, offsets, count)
    rounded = _to_values(load_tile(patterns, first, offsets, count), "bf16")
    nearest = _to_values(_to_patterns(value, "bf16"), "bf16")
    if KEEPS_REMAINDER:
        store_tile(vector, first, offsets, count, (value - nearest) + rounded)
    else:
        tl.store(vector + first + offsets, rounded, mask=(offsets < count) & ((nearest != rounded) | (value != value)))


@kernel
def _to_patterns(u: tl.tensor, FORMAT: tl.constexpr) -> tl.tensor:
    if FORMAT == "bf16":  # in integers, since not every GPU has this rounding
        bits = u.to(tl.uint32, bitcast=True)
        patterns = ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).to(tl.int16)
    elif FORMAT == "fp16":
        patterns = u.to(tl.float16).to(tl.int16, bitcast=True)
    else:
        patterns = u.to(tl.int32, bitcast=True)
    return patterns


@kernel
def _to_values(patterns: tl.tensor, FORMAT: tl.constexpr) -> tl.tensor:
    if FORMAT == "bf16":
        values = (patterns.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    elif FORMAT == "fp16":
        values = patterns.to(tl.float16, bitcast=True).to(tl.float32)
    else:
        values = patterns.to(tl.float32, bitcast=True)
    return values


@kernel
def _encode(
    x: tl.tensor,
    reference: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    out: tl.tensor,
    unsendable: tl.tensor,
    size: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    HAS_TARGET: tl.constexpr,
    LIMIT: tl.constexpr,
    FORMAT: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    u = load_difference(x, reference, first, offsets, count, HAS_REFERENCE)
    count_unsendable(unsendable, magnitude_keys(u), LIMIT)
    patterns = _to_patterns(u, FORMAT)
    store_tile(out, first, offsets, count, patterns)
    if HAS_TARGET:
        update_target(target, first, offsets, count, weight, _to_values(patterns, FORMAT), True)


@kernel
def _count_infinite(
    patterns: tl.tensor,
    beyond: tl.tensor,
    size: tl.tensor,
    highest: tl.tensor,
    INFINITY: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    keys = load_tile(patterns, first, offsets, count).to(tl.int32) & highest.to(tl.int32)
    count_unsendable(beyond, keys, INFINITY)


@kernel
def _decode(
    patterns: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    size: tl.tensor,
    ADDING: tl.constexpr,
    FORMAT: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    values = _to_values(load_tile(patterns, first, offsets, count), FORMAT)
    update_target(target, first, offsets, count, weight, values, ADDING)
