"""Compressors by name. A new one needs a section in `decentral.config.compression` and a line in COMPRESSORS."""

from collections.abc import Callable
from itertools import accumulate
from typing import Any

from decentral.compression.casting import BFloat16, Float16
from decentral.compression.compressor import Compressor, Space
from decentral.compression.level_quantized import LevelQuantizer
from decentral.compression.low_rank import LowRank
from decentral.compression.natural import Natural
from decentral.compression.quantized import Quantizer
from decentral.compression.random_k import RandomK
from decentral.compression.sign import Sign
from decentral.compression.sketch import Sketch
from decentral.compression.sparse import Part, Selector, Sparsifier
from decentral.compression.top_k import BlockTopK, TopK
from decentral.compression.uncompressed import Identity
from decentral.config import compression as config
from decentral.errors import ConfigError
from decentral.interface.peer import Block

_DEFAULT_BITS = config.QSGD.model_fields["bits"].default
_Counted = config.TopK | config.Threshold | config.RandomK


def _build_sparsifier(space: Space, selector: Selector, section: Any, parts: tuple[Part, ...] = ()) -> Sparsifier:
    """Build a sparsifier; its values have the layout of the parts, so that each tensor's may have their own norm."""
    selects_per_tensor = isinstance(section, _Counted) and section.per == "tensor"
    if isinstance(section.values, config.QSGD) and section.values.per == "tensor" and not selects_per_tensor:
        raise ConfigError(
            f"found values with per: tensor of a {section.name} that selects from all tensors together; omit per, or "
            "use top-k, threshold or random-k with per: tensor",
            (*section.path, "values"),
        )
    ends = accumulate(part.k for part in parts)
    layout = tuple(Block("", (part.k,), end - part.k) for part, end in zip(parts, ends, strict=True))
    values = COMPRESSORS[section.values.name](Space(selector.count, space.dtype, layout), section.values)
    return Sparsifier(space, selector, values, isinstance(section, config.RandomK) and section.unbiased)


def _select_parts(space: Space, section: _Counted) -> tuple[Part, ...]:
    if section.k is not None and section.fraction is not None:
        raise ConfigError(f"found both fraction {section.fraction:g} and k {section.k}; give one of them", section.path)
    sizes = space.tensor_sizes if section.per == "tensor" else (space.size,)
    starts = accumulate(sizes, initial=0)
    return tuple(Part(start, size, _count_selected(size, section)) for start, size in zip(starts, sizes, strict=False))


def _count_selected(size: int, section: _Counted) -> int:
    if section.k is not None:
        return min(section.k, size)
    return max(1, int(size * (0.01 if section.fraction is None else section.fraction)))


def _build_block_top_k(space: Space, section: config.BlockTopK) -> Selector:
    if section.keep > section.block:
        raise ConfigError(
            f"found keep {section.keep} of a block of {section.block}; required: {section.block} at most",
            (*section.path, "keep"),
        )
    return BlockTopK(space, section.block, section.keep)


def _build_top_k(space: Space, section: config.TopK | config.Threshold) -> Compressor:
    parts = _select_parts(space, section)
    return _build_sparsifier(space, TopK(space, parts, coarse=section.name == "threshold"), section, parts)


def _build_random_k(space: Space, section: config.RandomK) -> Compressor:
    parts = _select_parts(space, section)
    return _build_sparsifier(space, RandomK(space, parts, section.shared), section, parts)


def _build_qsgd(space: Space, section: config.QSGD) -> Compressor:
    if section.levels is None and section.per == "vector":
        return Quantizer(space, section.bits, section.norm, section.block, section.unbiased)
    if section.levels is not None and section.bits != _DEFAULT_BITS:
        raise ConfigError(f"found both bits {section.bits} and levels {section.levels}; give one of them", section.path)
    if section.per == "tensor" and section.block:
        raise ConfigError(f"found both per: tensor and block {section.block}; give one of them", section.path)
    size = section.block or space.size
    blocks = tuple(min(size, space.size - start) for start in range(0, space.size, size))
    return LevelQuantizer(
        space,
        section.levels or (1 << (section.bits - 1)) - 1,
        space.tensor_sizes if section.per == "tensor" else blocks,
        section.norm,
        section.unbiased,
    )


def _build_int8(space: Space, section: config.Int8) -> Compressor:
    return Quantizer(space, 8, "inf", section.block, stochastic=section.rounding == "stochastic")


def _build_sketch(space: Space, section: config.Sketch) -> Compressor:
    return Sketch(space, max(1, int(space.size * section.fraction)), section.unbiased)


COMPRESSORS: dict[str, Callable[[Space, Any], Compressor]] = {
    "none": lambda space, _: Identity(space),
    "bf16": lambda space, _: BFloat16(space),
    "fp16": lambda space, _: Float16(space),
    "int8": _build_int8,
    "qsgd": _build_qsgd,
    "natural": lambda space, _: Natural(space),
    "sign": lambda space, section: Sign(space, section.norms),
    "top-k": _build_top_k,
    "threshold": _build_top_k,
    "block-top-k": lambda space, section: _build_sparsifier(space, _build_block_top_k(space, section), section),
    "random-k": _build_random_k,
    "sketch": _build_sketch,
    "low-rank": lambda space, section: LowRank(space, section.rank),
}
"""By name: functions that build a compressor from a space and a config section."""
