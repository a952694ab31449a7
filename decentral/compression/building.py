"""Builds the compressors of `config/registry.py`, and prepares them for the first step."""

from collections.abc import Mapping
from functools import cache, lru_cache
from math import prod
from typing import Annotated, Any

import torch
from pydantic import TypeAdapter

from decentral.compression.compressor import Compressor, Space
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.config.options import InFile
from decentral.config.registry import COMPRESSORS, import_class
from decentral.config.section import Section
from decentral.interface.peer import Block
from decentral.primitives.ranges import count_outside

CompressorSpec = Annotated[str | Mapping[str, Any] | Section, InFile(config.Compression)]
"""A compressor's name, a mapping with `name` and options, or a config section."""

_SECTIONS: TypeAdapter[Any] = TypeAdapter(config.Compression)
_TRIAL_LAYOUT = (Block("matrix", (256, 128), 0), Block("vector", (64,), 256 * 128))
"""It has a matrix for low rank, which is long enough for top-k to draw a sample."""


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
    build = import_class(COMPRESSORS[section.name])
    built: Compressor = (
        build(space, **section.options) if isinstance(section, config.Derived) else build(space, section)
    )
    return built


@cache
def warm_up(
    section: Any, dtype: torch.dtype, sum_dtype: torch.dtype | None = None, device: torch.device | str = "cpu"
) -> None:
    """Compile the loops or kernels that a compressor uses, or load them from disk, so that no step waits for them.

    None depends on the size of a vector, so short ones are compressed here.

    Args:
        sum_dtype: dtype of the vector that messages are added to; by default that of the compressed vectors.
        device: device of the vectors.
    """
    x = torch.linspace(-1, 1, sum(prod(block.shape) for block in _TRIAL_LAYOUT), dtype=dtype, device=device)
    compressor = build_compressor(section, Space.of(x, _TRIAL_LAYOUT))
    if dtype not in compressor.dtypes:  # the first encoding says so
        return
    key = RandomKey(0, 0, 0)
    message = compressor.encode(x, compressor.allocate_message(device), key)
    count_outside(message, 0, 255)  # of the padding, which only some sizes have
    compressor.encode_residual(x.clone(), message, key)
    compressor.encode_difference(x, torch.zeros_like(x), message, key)
    compressor.decode(message, x, key)
    for total in (x, x.to(sum_dtype or dtype)):
        compressor.add(total, {0: 1.0}, {0: message}, key)
    compressor.add_differences(x, {1: 1.0}, {0: message, 1: message}, key)
