"""Messages of 16 bits for each number, without a compressor's encoding. C is the rounding."""

from typing import Literal

import torch
from torch import Tensor

SixteenBits = Literal["none", "bf16", "fp16"]

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def round_vector(x: Tensor, compression: str) -> Tensor:
    """Return `x: (d,)` as it is sent: itself, or C(x)."""
    return x.to(DTYPES.get(compression, x.dtype))


def describe_rounded(x: Tensor, compression: str) -> Tensor:
    """Return a tensor with the shape and dtype of `round_vector`, whose numbers mean nothing."""
    return x if compression == "none" else x.new_empty(x.shape, dtype=DTYPES[compression])


def widen(sent: Tensor, x: Tensor) -> Tensor:
    """Return another node's model as C(x_j) + x - C(x), which is `x: (d,)` to the bit where both models are equal."""
    return sent if sent.dtype == x.dtype else (x - x.to(sent.dtype)).add_(sent)
