"""Moves an anchor to the model in the parameters that were reset, by one kernel that touches no other numbers.

The host does not know a GPU's flags, so `Resets.move_` takes a kernel for each parameter, and rewrites all numbers.
"""

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor

from decentral.primitives.kernels.launch import TILE, kernel, launch, tl

WORKERS = 16
"""Programs that share the numbers of one parameter. Resets are rare, so nearly all programs end at once."""


def copy_flagged_(anchor: Tensor, x: Tensor, flags: Tensor, bounds: Sequence[int], start: int) -> None:
    """Do what `Resets(bounds, flags).move_(anchor, x, start=start)` does, for contiguous vectors."""
    arguments = (anchor, x, flags.view(torch.uint8), _upload(tuple(bounds), x.device), start, start + len(x))
    launch(_copy_flagged, len(flags) * WORKERS, x.device, *arguments, WORKERS=WORKERS, TILE=TILE)
    torch.autograd.graph.increment_version(anchor)  # torch has not seen the write


@lru_cache(maxsize=16)  # the copy makes the host wait
def _upload(bounds: tuple[int, ...], device: torch.device) -> Tensor:
    return torch.tensor(bounds, device=device)


@kernel
def _copy_flagged(
    anchor: tl.tensor,
    x: tl.tensor,
    flags: tl.tensor,
    bounds: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    WORKERS: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    parameter = tl.program_id(0) // WORKERS
    if tl.load(flags + parameter) != 0:
        first = tl.maximum(tl.load(bounds + parameter), low) - low + tl.program_id(0) % WORKERS * TILE
        stop = tl.minimum(tl.load(bounds + parameter + 1), high) - low
        while first < stop:
            at = first + tl.arange(0, TILE)
            tl.store(anchor + at, tl.load(x + at, mask=at < stop), mask=at < stop)
            first += WORKERS * TILE
