"""Dispatch of vectors on a GPU to the kernels of their compressor, which import triton only then."""

from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from decentral.compression.random_key import RandomKey


class Parsed(NamedTuple):
    """A message's parts, and whether it is malformed, which only the GPU knows yet."""

    parts: Any
    is_malformed: Tensor  # () or (1,); not 0 if so. Decoding such parts writes wrong numbers, but not elsewhere.
    flaw: str  # description for an error


class GPUKernels(Protocol):
    """A compressor's `_encode`, `_parse` and `_decode` for float32 vectors on a GPU; sums may be float64.

    None of them waits for the GPU. `encode` returns how many numbers cannot be sent, `(1,)` on the GPU.
    """

    def encode(
        self, x: Tensor, reference: Tensor | None, target: Tensor | None, step: float, out: Tensor, key: RandomKey
    ) -> Tensor: ...

    def parse(self, message: Tensor, key: RandomKey) -> Parsed: ...

    def decode(self, parts: Any, target: Tensor, weight: float, adding: bool, key: RandomKey) -> None: ...


def is_on_gpu(x: Tensor) -> bool:
    """True if a vector is in the memory of a GPU."""
    return x.is_cuda


def flatten_for_kernels(vector: Tensor, size: int, dtype: torch.dtype, wider: torch.dtype | None = None) -> Tensor:
    """Return the vector in the shape that kernels require, `(size,)`.

    Args:
        dtype: dtype that the compressor was made for.
        wider: another dtype that the vector may have.

    Raises:
        ValueError: the vector has another length or dtype, or is not contiguous.
    """
    whole = vector.is_contiguous() and vector.numel() == size
    if dtype != torch.float32 or vector.dtype not in (dtype, wider) or not whole:
        raise ValueError(
            f"found {vector.numel()} elements of {vector.dtype} on {vector.device}; required on a GPU: contiguous "
            f"vectors of torch.float32, and a compressor made for them (this one: {size} elements of {dtype})"
        )
    return vector.detach().view(-1)
