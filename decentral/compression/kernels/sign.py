"""GPU kernels for sign bits and norms.

Magnitudes are added in float64, as in main memory, but in another order, so about one norm in 10^7 differs after
rounding to float32. The message has the norm, so all nodes still decode the same bits.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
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
from decentral.primitives.kernels.launch import TILE, float64_bits, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile


class Parts(NamedTuple):
    bits: Tensor  # (ceil(d / 8),) uint8
    scales: Tensor  # one for each tensor


class _TensorBounds(NamedTuple):
    starts: Tensor  # start of each tensor, and the end of the last
    first: Tensor  # first tensor in each tile
    last: Tensor  # last tensor in each tile


@dataclass(frozen=True)
class SignKernels:
    """Kernels for vectors `(size,)` of tensors that end at `ends`."""

    size: int
    ends: Sequence[int]
    _bounds: dict[torch.device, _TensorBounds] = field(default_factory=dict)

    @property
    def _tiles(self) -> int:
        return -(-self.size // TILE)

    @property
    def _bit_bytes(self) -> int:
        return -(-self.size // 8)

    def encode(
        self,
        x: Tensor,
        reference: Tensor | None,
        target: Tensor | None,
        step: float,
        out: Tensor,
        key: RandomKey,
    ) -> Tensor:
        places = self._bounds_on(x.device)
        tensors = len(self.ends)
        unsendable = torch.zeros(1, dtype=torch.int64, device=x.device)
        sums = torch.empty(self._tiles + tensors, dtype=torch.float64, device=x.device)
        scales = torch.empty(tensors, device=x.device)
        inputs = (x, x if reference is None else reference, self.size, *places, out, sums, unsendable)
        launch(_encode, self._tiles, x.device, *inputs, HAS_REFERENCE=reference is not None, TILE=TILE)
        launch(_compute_norms, tensors, x.device, sums, places.starts, scales, TILE=TILE, LANES=1024)
        out[self._bit_bytes :] = scales.view(torch.uint8)
        if target is not None:
            self.decode(Parts(out[: self._bit_bytes], scales), target, step, True, key)
        return unsendable

    def parse(self, message: Tensor, key: RandomKey) -> Parsed:  # noqa: ARG002
        bits = message[: self._bit_bytes]
        scales = message[self._bit_bytes :].clone().view(torch.float32)
        behind = bits[-1:] >> (self.size % 8) if self.size % 8 else torch.zeros_like(bits[-1:])
        flaw = "found bits after the last sign, or a scale that is negative or not finite"
        return Parsed(Parts(bits, scales), behind.any() | has_invalid_scale(scales), flaw)

    def decode(self, parts: Parts, target: Tensor, weight: float, adding: bool, key: RandomKey) -> None:  # noqa: ARG002
        arguments = (*parts, *self._bounds_on(target.device), target, float64_bits(weight), self.size)
        launch(_decode, self._tiles, target.device, *arguments, ADDING=adding, TILE=TILE)

    def _bounds_on(self, device: torch.device) -> _TensorBounds:
        if device not in self._bounds:
            begins = np.arange(0, self.size, TILE)
            first = np.searchsorted(self.ends, begins, side="right")
            last = np.searchsorted(self.ends, np.minimum(begins + TILE, self.size) - 1, side="right")
            arrays = np.concatenate([[0], self.ends]), first, last
            self._bounds[device] = _TensorBounds(*(torch.from_numpy(a.astype(np.int64)).to(device) for a in arrays))
        return self._bounds[device]


def has_invalid_scale(scales: Tensor) -> Tensor:
    """Return whether a scale is negative, including negative zero, or not finite, by its bits."""
    bits = scales.view(torch.int32)
    return ((bits < 0) | (bits >= 0x7F800000)).any()


@kernel
def _encode(
    x: tl.tensor,
    reference: tl.tensor,
    size: tl.tensor,
    starts: tl.tensor,
    first: tl.tensor,
    last: tl.tensor,
    out: tl.tensor,
    sums: tl.tensor,
    unsendable: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    tile = tl.program_id(0).to(tl.int64)
    begin, count = locate_tile(size, TILE)
    byte = tl.arange(0, TILE // 8)
    bit = tl.arange(0, 8)[None, :]
    offsets = byte[:, None] * 8 + bit
    at = begin + offsets
    u = load_difference(x, reference, begin, offsets, count, HAS_REFERENCE)
    count_unsendable(unsendable, magnitude_keys(u), 0x7F800000)
    signs = (u.to(tl.uint32, bitcast=True) >> 31) << bit.to(tl.uint32)
    store_tile(out, begin // 8, byte, (count + 7) // 8, tl.sum(signs, axis=1).to(tl.uint8))
    magnitudes = tl.abs(u).to(tl.float64)
    for tensor in range(tl.load(first + tile), tl.load(last + tile) + 1):
        own = (at >= tl.load(starts + tensor)) & (at < tl.load(starts + tensor + 1))
        # tile + tensor is a unique index, since each further piece increases one of the two.
        tl.store(sums + tile + tensor, tl.sum(tl.where(own, magnitudes, 0.0)))


@kernel
def _compute_norms(
    sums: tl.tensor, starts: tl.tensor, scales: tl.tensor, TILE: tl.constexpr, LANES: tl.constexpr
) -> None:
    tensor = tl.program_id(0)
    begin = tl.load(starts + tensor)
    end = tl.load(starts + tensor + 1)
    first = begin // TILE + tensor
    behind = (end - 1) // TILE + tensor + 1
    total = tl.zeros((LANES,), tl.float64)
    for start in range(first, behind, LANES):
        at = start + tl.arange(0, LANES)
        total += tl.load(sums + at, mask=at < behind, other=0.0)
    tl.store(scales + tensor, (tl.sum(total) / (end - begin).to(tl.float64)).to(tl.float32))


@kernel
def _decode(
    bits: tl.tensor,
    scales: tl.tensor,
    starts: tl.tensor,
    first: tl.tensor,
    last: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    size: tl.tensor,
    ADDING: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    tile = tl.program_id(0).to(tl.int64)
    begin, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    at = begin + offsets
    packed = load_tile(bits, begin // 8, tl.arange(0, TILE // 8), (count + 7) // 8).to(tl.uint32)
    negative = tl.reshape(packed[:, None] >> tl.arange(0, 8).to(tl.uint32)[None, :], [TILE]) & 1
    begun = tl.load(first + tile)
    scale = tl.zeros((TILE,), tl.float32) + tl.load(scales + begun)
    for tensor in range(begun + 1, tl.load(last + tile) + 1):
        scale = tl.where(at >= tl.load(starts + tensor), tl.load(scales + tensor), scale)
    values = (scale.to(tl.uint32, bitcast=True) | (negative << 31)).to(tl.float32, bitcast=True)
    update_target(target, begin, offsets, count, weight, values, ADDING)
