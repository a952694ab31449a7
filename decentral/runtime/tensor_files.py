"""Writes safetensors files atomically, and reads them. Large files are handled without a second copy in memory."""

import os
import re
from collections.abc import Mapping
from hashlib import file_digest, sha256
from pathlib import Path
from typing import cast

from safetensors import SafetensorError, safe_open
from safetensors.torch import save, save_file
from torch import Tensor

from decentral.runtime import pieces
from decentral.runtime.atomic_write import replace_atomically, write_atomically

_OS_ERROR = re.compile(r"(?:os error |Os \{ code: )(\d+)")
"""The system's error number, which safetensors gives only in the text of its errors."""


def is_large(tensors: Mapping[str, Tensor]) -> bool:
    """Whether the tensors are so large that their file should not be held in memory beside them."""
    return sum(tensor.nbytes for tensor in tensors.values()) > pieces.LARGE_BYTES


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write contiguous CPU tensors atomically. They may be views of one vector, or one tensor under several names."""
    if not is_large(tensors):
        write_atomically(path, save({name: tensor.clone() for name, tensor in tensors.items()}, metadata))
        return
    end_address = 0
    disjoint = {}
    for name, tensor in sorted(tensors.items(), key=lambda pair: pair[1].data_ptr()):
        disjoint[name] = tensor.clone() if tensor.data_ptr() < end_address else tensor  # safetensors refuses an overlap
        end_address = max(end_address, tensor.data_ptr() + tensor.nbytes)
    with replace_atomically(path) as temporary:
        temporary.touch()
        mode = temporary.stat().st_mode  # to restore, since `save_file` may leave other permissions
        try:
            save_file(disjoint, temporary, metadata)
        except SafetensorError as error:
            number = _OS_ERROR.search(str(error))
            if number is None:
                raise
            raise OSError(int(number[1]), os.strerror(int(number[1]))) from error
        temporary.chmod(mode)
        with temporary.open("rb") as file:
            os.fsync(file.fileno())


def read_large_tensors(path: Path) -> dict[str, Tensor]:
    """Read all tensors of a file as copies, which stay valid if the file changes; one tensor is mapped at a time."""

    def read(name: str) -> Tensor:
        with safe_open(path, "pt") as file:
            return cast("Tensor", file.get_tensor(name).clone())

    with safe_open(path, "pt") as file:
        return {name: read(name) for name in file.keys()}  # noqa: SIM118  it is no mapping


def digest_file(path: Path) -> str:
    """Return the sha256 of a file, which is read in parts."""
    with path.open("rb") as file:
        return file_digest(file, sha256).hexdigest()
