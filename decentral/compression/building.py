"""Builds compressors. It imports them when the first one is built, since numba alone takes half a second."""

import warnings
from collections.abc import Mapping
from functools import cache, lru_cache
from typing import Annotated, Any

import torch
from pydantic import TypeAdapter
from torch import Tensor

from decentral.compression.compressor import Compressor, Space
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.config.options import InFile
from decentral.config.section import Section
from decentral.errors import Notice, find_stack_level
from decentral.interface.fused import DTYPES
from decentral.primitives.dispatch import can_run_kernels, runs_on_kernels

CompressorSpec = Annotated[str | Mapping[str, Any] | Section, InFile(config.Compression)]
"""A compressor's name, a mapping with `name` and options, or a config section."""

_SECTIONS: TypeAdapter[Any] = TypeAdapter(config.Compression)


def to_section(compression: CompressorSpec) -> Any:
    """Return the config section of a compressor's name or mapping.

    Raises:
        ValidationError: an unknown name or option, or a value out of bounds.
    """
    return compression if isinstance(compression, Section) else _SECTIONS.validate_python(compression)


def build_compressor(compression: CompressorSpec, space: Space) -> Compressor:
    """Build a compressor for the vectors of one space.

    Raises:
        ConfigError: options that exclude each other.
    """
    return _build_compressor(to_section(compression), space)


@lru_cache(maxsize=32)  # methods ask for theirs in each step
def _build_compressor(section: Any, space: Space) -> Compressor:
    from decentral.compression.registry import COMPRESSORS

    return COMPRESSORS[section.name](space, section)


def list_gpu_compressors() -> list[str]:
    """List the compressors that run on a GPU with their default options."""
    from decentral.compression.registry import COMPRESSORS

    space = Space(1, torch.float32)
    return [name for name in COMPRESSORS if build_compressor(name, space).has_kernels]


def check_gpu_support(compression: CompressorSpec, compressor: Compressor, device: torch.device | str = "cuda") -> None:
    """Load a compressor's GPU kernels, or notify the user that vectors are compressed without them."""
    if torch.device(device).type == "cuda" and compressor.fits_kernels:
        if can_run_kernels(torch.device(device)):
            compressor.load_kernels()
        return
    warnings.warn(
        f"{to_section(compression).name} compresses on the CPU, which is slow for a model on {device}; there are CUDA "
        f"kernels for float32 and {', '.join(list_gpu_compressors())}, with default options",
        Notice,
        stacklevel=find_stack_level(),
    )


def compile_kernels(compressor: Compressor, like: Tensor) -> None:
    """Compile all kernels that a compressor can launch on the GPU of `like`, if any. It takes no memory there."""
    if not (compressor.fits_kernels and runs_on_kernels(like)):
        return
    from decentral.primitives.kernels.launch import compile_only

    kernels = compressor.load_kernels()
    x = torch.empty(compressor.space.size, dtype=torch.float32, device="meta")
    message = compressor.allocate_message("meta")
    key = RandomKey(0, 0, 0)
    with compile_only(like.device):
        for reference, target in ((None, None), (x, x), (None, x)):  # plain, of a difference, and of a residual
            kernels.encode(x, reference, target, 1.0, message, key)
        parts = kernels.parse(message, key).parts
        for total, adding in ((x, False), (x, True), (x.double(), True)):
            kernels.decode(parts, total, 1.0, adding, key)


@cache
def warm_up(
    section: Any, dtype: torch.dtype, sum_dtype: torch.dtype | None = None, device: torch.device | str = "cpu"
) -> None:
    """Compile a compressor's functions, or load them from the disk cache, before a timed run.

    Args:
        sum_dtype: dtype of the vector that messages are added to; by default that of the compressed vectors.
        device: device of the vectors.
    """
    if dtype not in (DTYPES if torch.device(device).type == "cpu" else (torch.float32,)):
        return
    from decentral.compression.top_k_selection import SAMPLE_SIZE

    x = torch.linspace(-1, 1, 3 * SAMPLE_SIZE, dtype=dtype, device=device)  # long enough for top-k to draw a sample
    compressor = build_compressor(section, Space.of(x))
    key = RandomKey(0, 0, 0)
    message = compressor.encode_difference(x, torch.zeros_like(x), compressor.allocate_message(device), key)
    compressor.add(compressor.decode(message, x, key).to(sum_dtype or dtype), {0: 1.0}, {0: message}, key)
