"""Places a flat vector in memory so that its parameters have the addresses that accelerators need.

A parameter at another address cannot be a view of the vector, and takes its memory a second time. Padding or another
order would avoid that, but checkpoints hold encoded messages and fragments, which are valid only for one layout. So the
layout is the same on all devices, and only the vector's address is chosen: if a model of float32 begins with a scalar,
the vector begins 4 bytes before an aligned address.
"""

from math import prod

import torch
from torch import Tensor

from decentral.interface.huge_pages import create_zeros, gains_from_huge_pages
from decentral.interface.peer import Layout

ALIGNMENT = 16
"""Bytes. Accelerators read a matrix four numbers at a time only if its address is a multiple of this."""


def needs_alignment(device: torch.device) -> bool:
    """Return whether matrix products on a device are slower if a matrix's address is not a multiple of 16 bytes."""
    return device.type not in ("cpu", "meta")


def allocate_vector(size: int, blocks: Layout, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized vector `(size,)`, placed so that the most numbers of `blocks` lie in aligned blocks."""
    if gains_from_huge_pages(size * dtype.itemsize, device):
        return create_zeros(size, dtype)
    period = ALIGNMENT // dtype.itemsize if needs_alignment(device) else 1
    aligned_numbers = [0] * period  # by the vector's offset in its memory
    for block in blocks:
        aligned_numbers[-block.start % period] += prod(block.shape)
    offset = aligned_numbers.index(max(aligned_numbers))
    # `data` is no view. A view would count as a part of another vector, and be copied when it is sent.
    return torch.empty(offset + size, dtype=dtype, device=device)[offset:].data


def clone_vector(vector: Tensor, layout: Layout) -> Tensor:
    """Return a copy of `vector: (d,)` at which gradients are to be computed, placed as by `allocate_vector`."""
    return allocate_vector(len(vector), layout, vector.dtype, vector.device).copy_(vector)
