"""The kernel of `copy_flagged_`. It is one launch for all parameters, and touches no others than the flagged ones."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decentral.primitives.kernels.launch import TILE, kernel, launch, tl
from decentral.primitives.placement import upload

WORKERS = 16
"""Programs that share the numbers of one parameter. Resets are rare, so nearly all programs end at once."""


def copy_flagged_(target: Tensor, x: Tensor, flags: Tensor, bounds: Sequence[int], start: int) -> Any:
    if not (target.is_contiguous() and x.is_contiguous()):
        return NotImplemented
    placed = upload(tuple(bounds), torch.int64, x.device)
    arguments = (target, x, flags.view(torch.uint8), placed, start, start + len(x))
    launch(_copy_flagged, len(flags) * WORKERS, x.device, *arguments, WORKERS=WORKERS, TILE=TILE)
    torch.autograd.graph.increment_version(target)  # torch has not seen the write
    return None


@kernel
def _copy_flagged(
    target: tl.tensor,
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
            tl.store(target + at, tl.load(x + at, mask=at < stop), mask=at < stop)
            first += WORKERS * TILE
