"""Messages that count as fewer bytes than they have: those of a compressor that only declares its size.

Such a message has the shape `(declared bytes, 1, k, 1)` of uint8. So its declared size goes wherever it goes, also into
a copy, a checkpoint or a dry run, and no driver needs to know the method.
"""

import torch
from torch import Tensor


def shape_declared_message(nbytes: int, declared_bytes: int) -> tuple[int, ...]:
    """Return the shape of a message that has room for `nbytes`, and counts as `declared_bytes`."""
    return declared_bytes, 1, -(-nbytes // declared_bytes), 1


def is_declared(tensor: Tensor) -> bool:
    """Whether a tensor of a payload is such a message."""
    return tensor.ndim == 4 and tensor.dtype == torch.uint8 and tensor.shape[1] == tensor.shape[3] == 1


def count_tensor_bytes(tensor: Tensor) -> int:
    """Return the bytes as which a tensor of a payload counts."""
    return len(tensor) if is_declared(tensor) else tensor.nbytes
