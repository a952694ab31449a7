"""Read IDX files, the format of MNIST: two zero bytes, the type of the elements, the number of dimensions, each
dimension as a big-endian 32-bit number, and the elements (yann.lecun.com/exdb/mnist).
"""

import zlib
from math import prod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from decentral.data.data_files import open_unpacked, read_up_to, unreadable_error
from decentral.errors import ConfigError

UNSIGNED_BYTE = 0x08
"""IDX's code for elements of one unsigned byte."""

MAX_IDX_BYTES = 1 << 30
"""Maximum size that an IDX file may declare; EMNIST's largest has 547 million bytes."""


def read_idx(path: Path, dimensions: int) -> Tensor:
    """Read an IDX file of unsigned bytes, gzipped or not, as a uint8 tensor of its declared shape.

    Raises:
        ConfigError: the file cannot be read, has another format, or is too short or too long.
    """
    try:
        with open_unpacked(path) as file:
            shape = _read_shape(file.read(4), file.read(4 * dimensions), path, dimensions)
            elements = read_up_to(file, prod(shape) + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    if len(elements) != prod(shape):
        found = f"only {len(elements):,}" if len(elements) < prod(shape) else "more"
        raise ConfigError(
            f"{path}: the header declares {prod(shape):,} bytes of data, found {found}; download it again"
        )
    return torch.frombuffer(elements, dtype=torch.uint8).view(shape)


def _read_shape(magic: bytes, sizes: bytes, path: Path, dimensions: int) -> tuple[int, ...]:
    expected = bytes((0, 0, UNSIGNED_BYTE, dimensions))
    if magic != expected:
        found = f"magic number 0x{magic.hex()}" if magic else "an empty file"
        raise ConfigError(f"{path}: found {found}; expected 0x{expected.hex()} ({dimensions}-dimensional IDX bytes)")
    if len(sizes) < 4 * dimensions:
        raise ConfigError(f"{path}: the header ends after {4 + len(sizes)} bytes; expected {4 + 4 * dimensions}")
    shape = tuple(int(size) for size in np.frombuffer(sizes, dtype=">u4"))
    if not 0 < prod(shape) <= MAX_IDX_BYTES:
        raise ConfigError(
            f"{path}: the header declares {' x '.join(map(str, shape))} bytes; expected 1 to {MAX_IDX_BYTES:,} in all"
        )
    return shape
