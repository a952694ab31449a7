"""Keep large vectors that are seldom read in temporary files, so that they take memory only while they are in use."""

import mmap
import warnings
from tempfile import TemporaryFile, gettempdir
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from decentral.errors import Notice
from decentral.runtime import pieces

_MAPS: WeakValueDictionary[int, mmap.mmap] = WeakValueDictionary()  # by address; each lives as long as its tensor


def store_copy(x: Tensor) -> Tensor:
    """Return a copy of `x: (d,)`. If `x` is large and on the CPU, the copy maps an unnamed temporary file."""
    if not x.is_cpu or x.nbytes <= pieces.LARGE_BYTES:
        return x.clone()
    try:
        with TemporaryFile() as file:
            file.write(x.detach().contiguous().view(torch.uint8).numpy().data)
            file.flush()
            mapped = mmap.mmap(file.fileno(), x.nbytes)
    except OSError as error:
        problem = f"cannot write a copy of the model to {gettempdir()} ({error.strerror}), so the copy stays in memory"
        warnings.warn(f"{problem}; set TMPDIR to a folder with free space", Notice, stacklevel=2)
        return x.clone()
    stored = torch.frombuffer(mapped, dtype=x.dtype)
    _MAPS[stored.data_ptr()] = mapped
    return stored


def page_out(x: Tensor) -> None:
    """Free the memory that a result of `store_copy` has taken since it was read. Its values stay in the file.

    For any other tensor this does nothing.
    """
    mapped = _MAPS.get(x.data_ptr()) if x.is_cpu else None
    if mapped is not None:
        mapped.madvise(mmap.MADV_DONTNEED)
