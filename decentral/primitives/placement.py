"""What plain torch must know of a device: its widest dtype, the parts that fit its cache, and its constants."""

from collections.abc import Iterator
from functools import lru_cache

import torch
from torch import Tensor

CPU_PART = 1 << 17
"""Elements whose temporaries fit into a CPU's cache, and beside which the overhead of a torch operation is small."""
GPU_PART = 1 << 27
"""Elements beside which a launch is small. It bounds the memory of temporaries."""
WITHOUT_FLOAT64 = {"mps"}


def find_widest_dtype(device: torch.device) -> torch.dtype:
    """Return float64, or float32 for a device without it: Apple's, and some of Intel's."""
    if device.type == "xpu":
        return torch.float64 if torch.xpu.get_device_properties(device).has_fp64 else torch.float32
    return torch.float32 if device.type in WITHOUT_FLOAT64 else torch.float64


def split_range(like: Tensor, count: int, width: int = 1) -> Iterator[tuple[slice, Tensor]]:
    """Cut `range(count)` into the parts that a chain of operations should take at a time on the device of `like`.

    Args:
        width: elements that one index stands for, such as a row. If it is 1, parts begin at multiples of 8.

    Yields:
        Each part, and a flat scratch vector for its elements, with the dtype of `like`. All parts share its memory:
        the system would have to clear the pages of new temporaries, which takes longer than the operations.
    """
    length = min(count, max(1, (CPU_PART if like.is_cpu else GPU_PART) // width))
    scratch = like.new_empty(length * width)
    for start in range(0, count, length or 1):
        if start + length <= count:
            yield slice(start, start + length), scratch
        else:
            yield slice(start, count), scratch[: (count - start) * width]


@lru_cache(maxsize=256)
def upload(numbers: tuple[float, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a vector of constants on a device, which must not be changed. The host does not wait for a GPU."""
    return torch.tensor(numbers, dtype=dtype, device="cpu").to(device, non_blocking=True)


def spread(numbers: Tensor, lengths: tuple[int, ...]) -> Tensor:
    """Repeat each of `numbers` so often, without a wait for a GPU. One number is returned as it is, to be broadcast."""
    if len(lengths) == 1:
        return numbers
    return numbers.repeat_interleave(upload(lengths, torch.int64, numbers.device), output_size=sum(lengths))


def cut(vector: Tensor, part: slice) -> Tensor:
    """Return `vector[part]`. If that is all of it, this saves the time of a slice, which matters for short vectors."""
    return vector if part.stop - part.start == vector.numel() else vector[part]
