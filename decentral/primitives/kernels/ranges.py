"""The kernel that counts integers outside a range, and the counters to which kernels add."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from decentral.primitives.kernels.launch import TILE, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile

_COUNTERS_AT_ONCE = 256
_counters: dict[object, Iterator[Tensor]] = {}  # by the stream that has set them to zero


def take_counter(device: torch.device) -> Tensor:
    """Return a new zero, `(1,)` int64. One launch makes many."""
    stream = torch.cuda.current_stream(device) if device.type == "cuda" else device
    counter = next(_counters.get(stream, iter(())), None)
    if counter is None:
        counter, *others = torch.zeros(_COUNTERS_AT_ONCE, 1, dtype=torch.int64, device=device).unbind()
        _counters[stream] = iter(others)
    return counter


def count_outside(integers: Tensor, low: int, high: int, mask: int = -1) -> Any:
    size = integers.numel()
    if not (size and integers.is_contiguous()):
        return NotImplemented
    counter = take_counter(integers.device)
    launch(_count_outside, -(-size // TILE), integers.device, integers, size, low, high, mask, counter, TILE=TILE)
    return counter


@kernel
def add_count(counter: tl.tensor, flags: tl.tensor) -> None:
    """Add the number of flags that are set to a counter."""
    count = tl.sum(flags.to(tl.int32))
    if count > 0:
        tl.atomic_add(counter, count.to(tl.int64))


@kernel
def _count_outside(
    integers: tl.tensor,
    size: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    mask: tl.tensor,
    counter: tl.tensor,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    values = load_tile(integers, first, offsets, count)
    masked = values & mask.to(values.dtype)
    add_count(counter, ((masked < low.to(values.dtype)) | (masked > high.to(values.dtype))) & (offsets < count))
