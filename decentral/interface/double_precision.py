"""Sums in float64 on the host, since some accelerators do not have that dtype."""

import numpy as np
import torch
from torch import Tensor

_AT_ONCE = 1 << 20  # numbers, which bounds the memory of copies


def copy_to_host(x: Tensor) -> np.ndarray:
    """Return the numbers of a tensor on any device as a new float64 array."""
    return x.detach().cpu().to(torch.promote_types(x.dtype, torch.float32)).numpy().astype(np.float64)


def squared_norm(x: Tensor, center: Tensor | None = None) -> float:
    """Compute ||x - center||^2, summed in float64 on the host."""
    x = x.reshape(-1)
    total = 0.0
    for start in range(0, len(x), _AT_ONCE):
        part = x[start : start + _AT_ONCE]
        numbers = copy_to_host(part if center is None else part - center[start : start + _AT_ONCE])
        total += float(np.einsum("i,i", numbers, numbers))
    return total
