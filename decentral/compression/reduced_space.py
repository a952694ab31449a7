"""Smaller vectors, and a compressor of them that behaves alike, for the search of the consensus step.

A compressor's behavior depends on the share of a vector that it keeps (delta, its contraction), not on the vector's
size. The search therefore uses at most 1000 numbers (400 on large graphs) and

    top-k, threshold, random-k            the same share of the numbers, even if k is given; if each parameter tensor is
                                          compressed by itself, that of the tensor of which least is sent
    sketch                                shared random-k, which also projects all nodes onto the same random directions
    block-top-k                           whole blocks of the same size; if they are larger, top-k of the same share
    low-rank                              a square matrix of rank 1, with the share of the matrix that keeps least: for
                                          normal numbers, r singular values hold about r (1/sqrt(m) + 1/sqrt(n))^2
    a user's own                          the same options, on enough numbers that about 8 of them are kept
    the others                            the same options, on one tensor

Shares below 1/128 would take too many rounds, so delta' = 1/128 is used. The consensus step is then scaled by
delta / delta', and takes delta' / delta times as many rounds to the same effect. The same applies if the share depends
on the vector's size (qsgd with one norm). On a ring of 9, the result was within one grid step of a search with all
numbers for top-k and random-k of 1/400 and qsgd of 40,000 numbers, and up to 1.8 times smaller for low-rank (64, 256).
"""

from math import pi, sqrt
from typing import Any, NamedTuple

import torch

from decentral.compression import build_compressor
from decentral.compression.compressor import Compressor, Space
from decentral.compression.low_rank import LowRank
from decentral.compression.quantized import Sign
from decentral.compression.random_k import RandomK
from decentral.compression.sparse import Sparsifier
from decentral.compression.top_k import TopK
from decentral.config import compression as config
from decentral.config.section import OwnCode
from decentral.errors import ConfigError
from decentral.interface.peer import Block

REDUCED_SIZE = 1000
_NEARLY_EXACT = 0.98
"""Compressors of values with a larger delta, such as bf16 of top-k, count as none."""
MIN_SHARE = 1 / 128
"""Smallest share that a search uses: the default of block-top-k."""
_SAME_SHARE_FACTOR = 1.2
"""Shares that differ by less than this factor, half a step of the grid of gammas, count as the same."""


class ReducedCompression(NamedTuple):
    section: Any
    space: Space
    scale: float  # factor for the consensus step that the search returns


def reduce_compression(section: Any, space: Space, numbers: int = REDUCED_SIZE) -> ReducedCompression:
    """Return a compression that behaves like a section's in a space, for at most `numbers` numbers.

    Raises:
        ConfigError: the compressor's error may exceed its input.
    """
    compressor = build_compressor(section, space)
    share = estimate_contraction(compressor)
    if share <= 0:
        raise ConfigError(
            f"the squared error of {section.name} may be {1 - share:.3g} times the squared norm of {space.size:,} "
            "elements, and then no consensus step helps; set unbiased: false, or use smaller blocks or more bits",
            section.path or None,
        )
    if isinstance(compressor, LowRank):
        return _reduce_low_rank(section, compressor, numbers)
    if isinstance(section, OwnCode):
        return _reduce_own(section, share, space, numbers)
    size = min(space.size, numbers)
    if isinstance(compressor, Sparsifier) and estimate_contraction(compressor.values) > _NEARLY_EXACT:
        section = section.model_copy(update={"values": config.NoCompression(name="none")})
    smaller = _reduce_sparsifier(section, compressor, size) if isinstance(compressor, Sparsifier) else section
    if isinstance(section, config.Sketch):
        smaller = config.RandomK(name="random-k", k=_count_selected(share, size))
    if isinstance(smaller, config.BlockTopK):
        size -= size % smaller.block
    reduced_space = Space(size, _float_dtype(space))
    scale = share / estimate_contraction(build_compressor(smaller, reduced_space))
    return ReducedCompression(smaller, reduced_space, _round_scale(scale))


def _reduce_own(section: OwnCode, share: float, space: Space, numbers: int) -> ReducedCompression:
    size = min(space.size, max(numbers, round(numbers * MIN_SHARE / share)))
    smaller = Space(size, _float_dtype(space))
    try:
        scale = share / estimate_contraction(build_compressor(section, smaller))
    except ConfigError as error:
        raise ConfigError(f"{error}; the search of consensus_step gave it {size} elements", error.at) from error
    return ReducedCompression(section, smaller, _round_scale(scale))


def _round_scale(scale: float) -> float:
    return 1.0 if 1 / _SAME_SHARE_FACTOR < scale < _SAME_SHARE_FACTOR else scale


def _float_dtype(space: Space) -> torch.dtype:
    return torch.float64 if space.dtype == torch.float64 else torch.float32


def estimate_contraction(compressor: Compressor) -> float:
    """Estimate delta, for normally distributed numbers if it depends on them; 0 or less if there is no guarantee."""
    if isinstance(compressor, Sign):
        return 2 / pi
    if isinstance(compressor, Sparsifier) and not compressor.unbiased:
        return compressor.selector.contraction * estimate_contraction(compressor.values)
    if isinstance(compressor, LowRank):
        return min(
            (_estimate_low_rank_share(p.rank, p.rows, p.columns) for p in compressor.slices if p.rank), default=1.0
        )
    if compressor.contraction is not None:
        return compressor.contraction
    return 0.0 if compressor.variance is None else 1 - compressor.variance


def _estimate_low_rank_share(rank: int, rows: int, columns: int) -> float:
    """Estimate the share that the largest singular values hold of a matrix of normally distributed numbers."""
    return min(1.0, rank * (1 / sqrt(rows) + 1 / sqrt(columns)) ** 2)


def _count_selected(share: float, size: int) -> int:
    return min(size, max(1, round(size * max(share, MIN_SHARE))))


def _reduce_sparsifier(section: Any, compressor: Sparsifier, size: int) -> Any:
    share = compressor.selector.count / compressor.space.size
    if isinstance(compressor.selector, TopK | RandomK):  # the tensor of which least is sent bounds the consensus step
        share = min(part.k / part.size for part in compressor.selector.parts)
    if isinstance(section, config.BlockTopK):
        if section.block <= size and share >= MIN_SHARE:
            return section
        return config.TopK(name="top-k", k=_count_selected(share, size), values=section.values)
    return section.model_copy(update={"fraction": None, "k": _count_selected(share, size)})


def _reduce_low_rank(section: Any, compressor: LowRank, numbers: int) -> ReducedCompression:
    pieces = [piece for piece in compressor.slices if piece.rank]
    dtype = _float_dtype(compressor.space)
    if not pieces:
        return ReducedCompression(config.NoCompression(name="none"), Space(numbers, dtype), 1.0)
    least = min(pieces, key=lambda piece: _estimate_low_rank_share(piece.rank, piece.rows, piece.columns))
    rows = least.rows
    columns = least.columns
    rank = least.rank
    share = _estimate_low_rank_share(rank, rows, columns)
    if rows * columns > numbers:
        rank = 1
        rows = columns = max(3, min(int(sqrt(numbers)), round(4 / share)))
    layout = (Block("matrix", (rows, columns), 0),)
    scale = share / _estimate_low_rank_share(rank, rows, columns)
    smaller = section.model_copy(update={"rank": rank})
    return ReducedCompression(smaller, Space(rows * columns, dtype, layout), _round_scale(scale))
