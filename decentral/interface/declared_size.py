"""Messages that count as fewer bytes than they have: those of a compressor that only declares its size.

Such a message has the shape `(declared bytes, 1, k, 1)` of uint8. So its declared size goes wherever it goes, also into
a copy, a checkpoint or a dry run, and no driver needs to know the method.
"""

import torch
from torch import Tensor


def shape_declared_message(nbytes: int, declared_bytes: int) -> tuple[int, ...]:
    """Return the shape of a message that has room for `nbytes`, and counts as `declared_bytes`."""
    return declared_bytes, 1, -(-nbytes // declared_bytes), 1


def count_tensor_bytes(tensor: Tensor) -> int:
    """Return the bytes as which a tensor of a payload counts."""
    shape = tensor.shape
    is_declared = len(shape) == 4 and shape[1] == shape[3] == 1 and tensor.dtype == torch.uint8
    return shape[0] if is_declared else tensor.nbytes
