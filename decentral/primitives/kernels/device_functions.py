"""Device functions of the kernels, equal to `compression.compiled_passes` and the hash of keys, bit for bit."""

import torch

from decentral.primitives.kernels.launch import IS_INTERPRETED, kernel, tl
from decentral.primitives.kernels.tiles import load_tile, store_tile

IS_PTX = tl.constexpr(torch.version.hip is None and not IS_INTERPRETED)
"""Whether kernels are compiled for NVIDIA's GPUs."""


@kernel
def divide(dividend: tl.tensor, divisor: tl.tensor) -> tl.tensor:
    """Return the float32 nearest to the quotient. In Triton 3.4, `tl.div_rn` flushes subnormal numbers to zero."""
    if IS_PTX:
        quotient = tl.inline_asm_elementwise(
            "div.rn.f32 $0, $1, $2;", "=f,f,f", [dividend, divisor], tl.float32, True, 1
        )
    else:
        quotient = tl.div_rn(dividend, divisor)
    return quotient


@kernel
def square_root(square: tl.tensor) -> tl.tensor:
    """Return the float32 nearest to the root. In Triton 3.4, `tl.sqrt_rn` flushes subnormal numbers to zero."""
    if IS_PTX:
        root = tl.inline_asm_elementwise("sqrt.rn.f32 $0, $1;", "=f,f", [square], tl.float32, True, 1)
    else:
        root = tl.sqrt_rn(square)
    return root


@kernel
def load_difference(
    x: tl.tensor,
    reference: tl.tensor,
    first: tl.tensor,
    offsets: tl.tensor,
    count: tl.tensor,
    HAS_REFERENCE: tl.constexpr,
) -> tl.tensor:
    """Return a tile of `x - reference`; see `load_tile`."""
    u = load_tile(x, first, offsets, count)
    if HAS_REFERENCE:
        u = u - load_tile(reference, first, offsets, count)
    return u


@kernel
def magnitude_keys(u: tl.tensor) -> tl.tensor:
    """Return the bits of |u| as int32, which order as |u|."""
    return u.to(tl.int32, bitcast=True) & 0x7FFFFFFF


@kernel
def count_unsendable(unsendable: tl.tensor, keys: tl.tensor, LIMIT: tl.constexpr) -> None:
    """Add the number of keys that are LIMIT or more to `unsendable: (1,)`."""
    count = tl.sum((keys >= LIMIT).to(tl.int32))
    if count > 0:
        tl.atomic_add(unsendable, count.to(tl.int64))


@kernel
def update_target(
    target: tl.tensor,
    first: tl.tensor,
    offsets: tl.tensor,
    count: tl.tensor,
    weight: tl.tensor,
    values: tl.tensor,
    ADDING: tl.constexpr,
) -> None:
    """Compute `target += weight * values` in a tile, or `target <- values`; see `load_tile` and `add_weighted`."""
    if ADDING:
        values = add_weighted(load_tile(target, first, offsets, count), weight, values)
    store_tile(target, first, offsets, count, values.to(target.dtype.element_ty))


@kernel
def add_weighted(total: tl.tensor, weight: tl.tensor, values: tl.tensor) -> tl.tensor:
    """Return `total + weight * values` in the dtype of `total`. The weight is passed as the bits of a float64."""
    factor = weight.to(tl.int64).to(tl.float64, bitcast=True).to(total.dtype)
    return total + factor * values.to(total.dtype)


@kernel
def random_bits_16(low: tl.tensor, high: tl.tensor, index: tl.tensor) -> tl.tensor:
    """Return the upper 16 of the 32 random bits that are number `index` of the stream (low, high)."""
    x = index.to(tl.uint32) + low.to(tl.uint32)
    x = (x ^ (x >> 16)) * 0x7FEB352D
    x = x + high.to(tl.uint32)
    return ((x ^ (x >> 15)) * 0x846CA68B) >> 16
