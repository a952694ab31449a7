"""The loop of `adopt_rounded_` for float32 and bfloat16."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.loops.floats import from_bfloat16, to_bfloat16


def adopt_rounded_(vector: Tensor, rounded: Tensor, keeps_remainder: bool) -> Any:
    # With several threads, torch's operations are faster.
    if (vector.dtype, rounded.dtype) != (torch.float32, torch.bfloat16) or torch.get_num_threads() > 1:
        return NotImplemented
    _adopt(vector.numpy(), rounded.view(torch.int16).numpy().view(np.uint16), keeps_remainder)
    torch.autograd.graph.increment_version(vector)  # torch has not seen the write
    return None


@jit
def _adopt(vector: Any, patterns: Any, keeps_remainder: Any) -> None:
    for i in range(vector.size):
        value = vector[i]
        nearest = from_bfloat16(to_bfloat16(value))
        rounded = from_bfloat16(patterns[i])
        if keeps_remainder:
            vector[i] = (value - nearest) + rounded
        else:
            vector[i] = value if nearest == rounded else rounded
