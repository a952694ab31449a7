"""The kernel that adds a multiple of a vector to a sum, as receivers of messages do."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decentral.primitives.kernels.floats import from_bfloat16
from decentral.primitives.kernels.launch import TILE, float64_bits, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile
from decentral.primitives.weighted_sum import DTYPES


def add_weighted_(
    total: Tensor,
    weights: Sequence[float],
    vectors: Sequence[Tensor],
    own: Tensor | None = None,
    dtype: torch.dtype | None = None,
) -> Any:
    size = total.numel()
    are_contiguous = all(vector is None or vector.is_contiguous() for vector in (total, own, *vectors))
    if not (size and are_contiguous and total.dtype in DTYPES and dtype is None):
        return NotImplemented
    for weight, vector in zip(weights, vectors, strict=True):
        arguments = (total, float64_bits(weight), _store(vector), _store(vector if own is None else own), size)
        launch(_add, -(-size // TILE), total.device, *arguments, HAS_OWN=own is not None, TILE=TILE)
    torch.autograd.graph.increment_version(total)  # torch has not seen the write
    return None


def _store(vector: Tensor) -> Tensor:
    return vector.view(torch.int16) if vector.dtype == torch.bfloat16 else vector


@kernel
def add_to_tile(
    total: tl.tensor, first: tl.tensor, offsets: tl.tensor, count: tl.tensor, weight: tl.tensor, values: tl.tensor
) -> None:
    """Compute `total += weight * values` in the dtype of `total`; see `load_tile` and `float64_bits`."""
    before = load_tile(total, first, offsets, count)
    factor = weight.to(tl.int64).to(tl.float64, bitcast=True).to(before.dtype)
    store_tile(total, first, offsets, count, before + factor * values.to(before.dtype))


@kernel
def _load_numbers(vector: tl.tensor, first: tl.tensor, offsets: tl.tensor, count: tl.tensor) -> tl.tensor:
    numbers = load_tile(vector, first, offsets, count)
    if numbers.dtype == tl.int16:
        numbers = from_bfloat16(numbers)
    return numbers


@kernel
def _add(
    total: tl.tensor,
    weight: tl.tensor,
    vector: tl.tensor,
    own: tl.tensor,
    size: tl.tensor,
    HAS_OWN: tl.constexpr,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    values = _load_numbers(vector, first, offsets, count).to(total.dtype.element_ty)
    if HAS_OWN:
        values -= _load_numbers(own, first, offsets, count).to(total.dtype.element_ty)
    add_to_tile(total, first, offsets, count, weight, values)
