"""Widths, dtypes and vectors for the tests of block codes."""

import numpy as np
import pytest
import torch

WIDTHS = (16, 8, 4, 2, 1)
DTYPES = [torch.float32, pytest.param(torch.float64, marks=pytest.mark.long)]


def draw(size: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(size).standard_t(3, size)).to(dtype)
