"""Compares tensors by their bits, alone or within containers, such as a payload or an optimizer's state.

In a tensor, a NaN equals a NaN with the same bits, and -0.0 differs from 0.0.
"""

from typing import Any

import torch
from torch import Tensor


def is_bitwise_equal(one: Any, other: Any) -> bool:
    """Return whether two values are equal, tensors bit for bit. Dictionaries, lists and tuples are compared by item.

    Tensors may be on different devices. A meta tensor has no values, so only its shape and dtype are compared.
    Other values must have the same type and are compared by `==`, except that NaN equals NaN. So the Python floats
    -0.0 and 0.0 are equal.
    """
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        alike = one.dtype == other.dtype and one.shape == other.shape
        return alike and (one.is_meta or other.is_meta or bool(torch.equal(to_bytes(one), to_bytes(other))))
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(is_bitwise_equal(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(is_bitwise_equal(*pair) for pair in zip(one, other, strict=True))
    return bool(one == other or (one != one and other != other))  # only NaN differs from itself


def to_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor's numbers in row-major order, in CPU memory."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
