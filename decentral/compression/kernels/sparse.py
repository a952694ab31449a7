"""GPU kernels for the k numbers of largest magnitude, the same as in main memory, also among equal magnitudes.

torch finds the k-th largest magnitude. One pass counts the numbers above it and those equal to it in each tile, and a
second one gathers them in order; the host waits for neither. Indices are packed by setting single bits, and unpacked by
sums over the bitmap, which has 1.4 % of the vector's length for 1 % of its numbers.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.compression.gpu_dispatch import GPUKernels, Parsed
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Part
from decentral.primitives.kernels.device_functions import (
    add_weighted,
    count_unsendable,
    load_difference,
    magnitude_keys,
)
from decentral.primitives.kernels.launch import TILE, float64_bits, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile


class Parts(NamedTuple):
    indices: Tensor  # (k,) int64
    values: Any  # the parts of the values' message


class _Selected(NamedTuple):
    indices: Tensor  # (k,) int64, ascending
    values: Tensor  # (k,)
    unsendable: Tensor  # (1,), how many numbers of the whole vector are not finite


@dataclass(frozen=True)
class SparseKernels:
    """Kernels for vectors `(size,)`.

    Args:
        parts: parts of the vector, with how many of their numbers are sent.
        mask: bits of a magnitude that are compared.
        values: kernels for the k values.
        value_bytes: size of the message of the values.
        width: low bytes of each index.
    """

    size: int
    parts: tuple[Part, ...]
    mask: int
    values: GPUKernels
    value_bytes: int
    width: int

    @cached_property
    def k(self) -> int:
        """Numbers that are sent."""
        return sum(part.k for part in self.parts)

    def encode(
        self, x: Tensor, reference: Tensor | None, target: Tensor | None, step: float, out: Tensor, key: RandomKey
    ) -> Tensor:
        chosen = self._select_largest(x, reference)
        of_values = torch.empty(self.value_bytes, dtype=torch.uint8, device=x.device)
        unsendable = self.values.encode(chosen.values, None, None, 1.0, of_values, key)
        out[: self.value_bytes] = of_values
        self._write_indices(chosen.indices, out[self.value_bytes :])
        if target is not None:
            self.decode(Parts(chosen.indices, self.values.parse(of_values, key).parts), target, step, True, key)
        return torch.where(chosen.unsendable > 0, chosen.unsendable, unsendable)

    def parse(self, message: Tensor, key: RandomKey) -> Parsed:
        values = self.values.parse(message[: self.value_bytes].clone(), key)
        indices, are_wrong = self._read_indices(message[self.value_bytes :])
        flaw = f"{values.flaw}, or indices that are not {self.k} ascending ones below {self.size}"
        return Parsed(Parts(indices, values.parts), values.is_malformed.any() | are_wrong, flaw)

    def decode(self, parts: Parts, target: Tensor, weight: float, adding: bool, key: RandomKey) -> None:
        values = torch.empty(self.k, device=target.device)
        self.values.decode(parts.values, values, 1.0, False, key)
        if not adding:
            target.zero_()
        arguments = (parts.indices, values, target, float64_bits(weight), self.k)
        launch(_scatter, -(-self.k // TILE), target.device, *arguments, ADDING=adding, TILE=TILE)

    def _select_largest(self, x: Tensor, reference: Tensor | None) -> _Selected:
        """Select the numbers with the largest keys of each part; among equal keys, the first."""
        found = []
        for start, size, count in self.parts:
            part = slice(start, start + size)
            selected = self._select_of_part(x[part], None if reference is None else reference[part], count)
            found.append(selected._replace(indices=selected.indices + start))
        if len(found) == 1:
            return found[0]
        indices, values, unsendable = (torch.cat(each) for each in zip(*found, strict=True))
        return _Selected(indices, values, unsendable.sum(0, keepdim=True))

    def _select_of_part(self, x: Tensor, reference: Tensor | None, k: int) -> _Selected:
        size = x.numel()
        u = x if reference is None else x - reference
        least = (u.view(torch.int32) & self.mask).topk(k, sorted=False).values.min()
        tiles = -(-size // TILE)
        compared = x if reference is None else reference
        above, equal = torch.empty((2, tiles), dtype=torch.int64, device=x.device)
        unsendable = torch.zeros(1, dtype=torch.int64, device=x.device)
        given = {"HAS_REFERENCE": reference is not None, "MASK": self.mask, "TILE": TILE}
        launch(_count, tiles, x.device, x, compared, least, above, equal, unsendable, size, **given)
        indices = torch.zeros(k, dtype=torch.int64, device=x.device)
        values = torch.zeros(k, device=x.device)
        missing = k - above.sum()  # how many of the equal ones are kept
        before = above.cumsum(0) - above, equal.cumsum(0) - equal
        launch(_gather, tiles, x.device, x, compared, least, *before, missing, indices, values, size, **given)
        return _Selected(indices, values, unsendable)

    def _bounds(self, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return the start and the end of the part of each index, `(k,)`."""
        starts, sizes, counts = torch.tensor(self.parts, device="cpu").T
        bounds = torch.stack([starts, starts + sizes]).repeat_interleave(counts, dim=1).to(device, non_blocking=True)
        return bounds[0], bounds[1]

    def _write_indices(self, indices: Tensor, out: Tensor) -> None:
        split = self.width * self.k
        lows = torch.empty(split, dtype=torch.uint8, device=out.device)
        words = torch.zeros(-(-(len(out) - split) // 4), dtype=torch.int32, device=out.device)
        launch(_pack, -(-self.k // TILE), out.device, indices, lows, words, self.k, WIDTH=self.width, TILE=TILE)
        out[:split] = lows
        out[split:] = words.view(torch.uint8)[: len(out) - split]

    def _read_indices(self, message: Tensor) -> tuple[Tensor, Tensor]:
        """Return the indices, all below the size, and whether others were sent."""
        split = self.width * self.k
        lows = message[:split].view(self.k, self.width).long()
        low = lows[:, 0] if self.width == 1 else lows[:, 0] + (lows[:, 1] << 8)
        bit = torch.arange(8, dtype=torch.uint8, device=message.device)
        marked = ((message[split:, None] >> bit) & 1).view(-1)
        rank = marked.cumsum(0)
        places = torch.zeros(self.k + 1, dtype=torch.int64, device=message.device)
        to = torch.where(marked.bool() & (rank <= self.k), rank - 1, self.k)
        places[to] = torch.arange(len(marked), device=message.device)
        high = places[: self.k] - torch.arange(self.k, device=message.device)
        indices = (high << (8 * self.width)) + low
        right = (rank[-1] == self.k) & (indices[-1] < self.size) & (indices[1:] > indices[:-1]).all()
        if len(self.parts) > 1:
            starts, ends = self._bounds(message.device)
            right &= ((indices >= starts) & (indices < ends)).all()
        return indices.clamp_(0, self.size - 1), ~right


@kernel
def _count(
    x: tl.tensor,
    reference: tl.tensor,
    least: tl.tensor,
    above: tl.tensor,
    equal: tl.tensor,
    unsendable: tl.tensor,
    size: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    MASK: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    tile = tl.program_id(0)
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    keys = magnitude_keys(load_difference(x, reference, first, offsets, count, HAS_REFERENCE))
    count_unsendable(unsendable, keys, 0x7F800000)
    threshold = tl.load(least)
    is_above = ((keys & MASK) > threshold) & (offsets < count)
    is_equal = ((keys & MASK) == threshold) & (offsets < count)
    tl.store(above + tile, tl.sum(is_above.to(tl.int32)).to(tl.int64))
    tl.store(equal + tile, tl.sum(is_equal.to(tl.int32)).to(tl.int64))


@kernel
def _gather(
    x: tl.tensor,
    reference: tl.tensor,
    least: tl.tensor,
    above_before: tl.tensor,
    equal_before: tl.tensor,
    missing: tl.tensor,
    indices: tl.tensor,
    values: tl.tensor,
    size: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
    MASK: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    tile = tl.program_id(0)
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    u = load_difference(x, reference, first, offsets, count, HAS_REFERENCE)
    keys = magnitude_keys(u) & MASK
    threshold = tl.load(least)
    room = tl.load(missing)
    is_above = ((keys > threshold) & (offsets < count)).to(tl.int32)
    is_equal = ((keys == threshold) & (offsets < count)).to(tl.int32)
    larger = tl.load(above_before + tile) + tl.cumsum(is_above, axis=0) - is_above
    alike = tl.load(equal_before + tile) + tl.cumsum(is_equal, axis=0) - is_equal
    kept = (is_above > 0) | ((is_equal > 0) & (alike < room))
    place = larger + tl.minimum(alike, room)
    tl.store(indices + place, first + offsets, mask=kept)
    tl.store(values + place, u, mask=kept)


@kernel
def _pack(
    indices: tl.tensor, lows: tl.tensor, words: tl.tensor, k: tl.tensor, WIDTH: tl.constexpr, TILE: tl.constexpr
) -> None:
    first, count = locate_tile(k, TILE)
    offsets = tl.arange(0, TILE)
    i = first + offsets
    inside = offsets < count
    index = load_tile(indices, first, offsets, count)
    for byte in tl.static_range(WIDTH):
        tl.store(lows + i * WIDTH + byte, (index >> (8 * byte)).to(tl.uint8), mask=inside)
    place = (index >> (8 * WIDTH)) + i
    bit = tl.full(place.shape, 1, tl.int32) << (place & 31).to(tl.int32)
    tl.atomic_or(words + (place >> 5), bit, mask=inside)


@kernel
def _scatter(
    indices: tl.tensor,
    values: tl.tensor,
    target: tl.tensor,
    weight: tl.tensor,
    k: tl.tensor,
    ADDING: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(k, TILE)
    offsets = tl.arange(0, TILE)
    places = target + load_tile(indices, first, offsets, count)
    results = load_tile(values, first, offsets, count)
    if ADDING:
        results = add_weighted(tl.load(places, mask=offsets < count), weight, results)
    tl.store(places, results, mask=offsets < count)
