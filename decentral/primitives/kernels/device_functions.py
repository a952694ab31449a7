"""Device functions whose results are those of torch, bit for bit."""

import torch

from decentral.primitives.kernels.launch import IS_INTERPRETED, kernel, tl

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
def magnitude_keys(u: tl.tensor) -> tl.tensor:
    """Return the bits of |u| as int32, which order as |u|."""
    return u.to(tl.int32, bitcast=True) & 0x7FFFFFFF
