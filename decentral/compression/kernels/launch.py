"""Import of triton, and compilation and launch of its kernels."""

import struct
from collections.abc import Callable
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from decentral.compression.kernels.cache_folder import use_host_cache

__all__ = ["OPTIONS", "TILE", "align", "float64_bits", "kernel", "launch", "tl", "to_int32"]

OPTIONS = {"enable_fp_fusion": False}
"""No fused multiply-adds: products and sums are rounded one by one, as in main memory."""
TILE = 4096
"""Numbers that one program processes."""
_VARYING = ("low", "high", "weight", "step")
"""Arguments whose values change from call to call, and for which Triton must not compile again."""


def kernel(function: Callable[..., Any]) -> Any:
    """Make a Triton kernel, compiled at its first launch, or interpreted if TRITON_INTERPRET is set."""
    return triton.jit(function, do_not_specialize=_VARYING)


def launch(function: Any, programs: int, device: torch.device, *arguments: Any, **constants: Any) -> None:
    """Launch a kernel with this number of programs, on the current stream of the device."""
    use_host_cache()
    with torch.cuda.device(device.index if device.type == "cuda" else -1):
        function[(programs,)](*arguments, **constants, **OPTIONS)


def to_int32(half: Any) -> int:
    """Return 32 unsigned bits as the signed integer that a kernel accepts."""
    return int(half) - (int(half) >> 31 << 32)


def float64_bits(weight: float) -> int:
    """Return the bits of a float64 as a signed integer, since Triton would round a float argument to float32."""
    return int.from_bytes(struct.pack("<d", weight), "little", signed=True)


def align(content: Tensor) -> Tensor:
    """Return the bytes at an address that is a multiple of 16, copied if necessary."""
    return content if content.is_contiguous() and content.data_ptr() % 16 == 0 else content.clone()
