"""Memory for the short-lived vectors of fragments."""

import numpy as np
import torch
from torch import Tensor

_DTYPES = {torch.uint8: np.uint8, torch.float32: np.float32, torch.float64: np.float64}


def allocate(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a vector `(size,)` with any content.

    In main memory NumPy allocates it. torch asks for aligned blocks, for which glibc cannot reuse a free one of the
    same size; the heap then grows to several times the fragments in flight.
    """
    if device.type == "cpu" and dtype in _DTYPES:
        return torch.from_numpy(np.empty(size, _DTYPES[dtype]))
    return torch.empty(size, dtype=dtype, device=device)
