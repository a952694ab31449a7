"""Builds the compressors of `config/registry.py`, and prepares them for the first step."""

import sys
from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from math import prod
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import TypeAdapter

from decentral.compression.compressor import Compressor, Space
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.config.options import InFile
from decentral.config.registry import COMPRESSORS, import_class
from decentral.config.section import OwnCode, Section
from decentral.config.user_code import describe_error, import_function
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.primitives.ranges import count_outside

CompressorSpec = Annotated[str | Mapping[str, Any] | Section | Callable[..., Any], InFile(config.Compression)]
"""A compressor's name or a user's code, a mapping with either as `name` and with options, or a config section."""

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
        ConfigError: options that exclude each other, or a user's code that fails or breaks a law.
    """
    section = to_section(compression)
    if isinstance(section, OwnCode):  # its code is part of the key, since a notebook may define that anew
        return _build_own_compressor(find_own_code(section), section, space)
    return _build_compressor(section, space)


def find_own_code(section: OwnCode) -> Any:
    """Import what a section names; raise ConfigError if that fails."""
    module, _, name = section.name.partition(":")
    imported = getattr(sys.modules.get(module), name, None)  # as in each step
    return imported if callable(imported) else import_function(section.name, Path(), section.path)


@lru_cache(maxsize=32)
def _build_own_compressor(code: Any, section: OwnCode, space: Space) -> Compressor:
    from decentral.compression.laws import list_broken_laws
    from decentral.compression.own import build_own_compressor

    compressor = build_own_compressor(code, section, space)
    try:
        law = next(list_broken_laws(compressor), None)
    except ConfigError:
        raise
    except Exception as error:  # of a subclass of `Compressor`
        raise ConfigError(f"{section.name} failed: {describe_error(error)}", section.path or None) from error
    if law is not None:
        raise ConfigError(f"{section.name} breaks the law {law}", section.path or None)
    return compressor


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
    if isinstance(section, OwnCode):  # it need not work on other sizes
        return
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
