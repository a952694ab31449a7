"""The one model with which streaming ends: the nodes' mean, in the 16 bits that its streams send at most.

A first, short sum gives each block of a parameter a unit: the sum of the nodes' largest magnitudes, over 2^15. The
second adds the nodes' multiples of that unit as integers, so all nodes get the same bits. The error of a number is
about 1e-5 sqrt(n) of its block's largest. A block that is the same at all nodes keeps its bits.
"""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from time import perf_counter
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Layout
from decentral.runtime.drivers.driver import Driver, all_reduce_bytes
from decentral.runtime.pieces import split_large
from decentral.runtime.transport.gpu.devices import synchronize

BLOCK = 256
_AT_ONCE = BLOCK << 12  # numbers, which bounds the memory of intermediate results
_MOST_UNITS = 2**15 - 1
_HASH_BITS = 38  # so that float64 holds the sum over all nodes exactly


class Merge(NamedTuple):
    """The merged model, and what it has cost each node."""

    model: Tensor  # (d,)
    seconds: float  # by the driver's clock
    nbytes: int


def merge_models(
    driver: Driver,
    vectors: Mapping[int, Tensor],
    weights: Mapping[int, float] | None,
    layout: Layout,
    dtype: torch.dtype | None = None,
) -> Merge:
    """Return the sum of the living nodes' vectors `(d,)` over that of their weights; all nodes call this together.

    Args:
        dtype: of the result, which is rounded piece by piece; by default that of the vectors.
    """
    driver.gather({node: [0.0] for node in vectors})  # so that the time includes no wait for a node's evaluation
    began, first, sums = perf_counter(), next(iter(vectors.values())), list[int]()
    model = torch.empty_like(first, dtype=dtype)
    for piece in split_large(first):
        inner = [
            each._replace(start=each.start - piece.start) for each in layout if piece.start <= each.start < piece.stop
        ]
        merged = model[piece] if model.dtype == first.dtype else torch.empty_like(first[piece])
        sums += _merge_piece(driver, {node: x[piece] for node, x in vectors.items()}, weights, inner, merged)
        model[piece] = merged
    synchronize(model.device)
    seconds, time_all_reduce, living = perf_counter() - began, driver.time_all_reduce, driver.living_nodes
    if time_all_reduce is not None:
        seconds = sum(time_all_reduce(living, nbytes) for nbytes in sums)
    sizes = (torch.empty(nbytes, dtype=torch.uint8, device="meta") for nbytes in sums)
    return Merge(model, seconds, sum(all_reduce_bytes(each, len(living)) for each in sizes))


def _merge_piece(
    driver: Driver, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None, layout: Layout, out: Tensor
) -> list[int]:
    """Write the merged numbers to `out`, and return the bytes of each sum."""
    living, sums = None, []
    summaries = {node: _summarize(x, weights[node] if weights else 1.0, layout) for node, x in vectors.items()}
    while living != driver.living_nodes:  # again if a node has failed between the two sums
        summary, living = driver.add_up(summaries), driver.living_nodes
        magnitudes, hashes = summary[1:].view(2, -1)
        units = magnitudes / (_MOST_UNITS - len(living))  # each node's rounding may add one
        words = driver.add_up({node: _encode(x, units, layout) for node, x in vectors.items()})
        sums += [summary.nbytes, words.nbytes]
    node = min(vectors, key=lambda node: node not in living)
    is_same = hashes == summaries[node][1 + len(hashes) :] * len(living)
    _decode(words, units / summary[0], is_same, torch.div(vectors[node], summary[0] / len(living), out=out), layout)
    return sums


def _view_blocks(layout: Layout, *vectors: Tensor) -> Iterator[tuple[slice, list[Tensor]]]:
    """Yield the indices of some blocks, and each vector's numbers in them: `(blocks, at most BLOCK)`."""
    first = 0
    for start, stop in pairwise(sorted({0, *(parameter.start for parameter in layout), len(vectors[0])})):
        for low, high in pairwise(sorted({*range(start, stop, _AT_ONCE), stop - (stop - start) % BLOCK, stop})):
            count = -(-(high - low) // BLOCK)
            yield slice(first, first := first + count), [x[low:high].view(count, -1) for x in vectors]


def _summarize(x: Tensor, weight: float, layout: Layout) -> Tensor:
    """Return the weight, each block's largest magnitude, and a hash of each block's bits: `(1 + 2 blocks,)`."""
    factors = torch.randint(2**62, (BLOCK,), generator=torch.Generator().manual_seed(0)).to(x.device) * 2 + 1
    magnitudes, hashes = [x.new_full((1,), weight, dtype=torch.float64)], []
    for _, (blocks,) in _view_blocks(layout, x):
        bits = blocks.view(getattr(torch, f"int{8 * x.element_size()}"))
        magnitudes.append(blocks.abs().amax(1))
        hashes.append((bits * factors[: bits.shape[1]]).sum(1) >> (64 - _HASH_BITS))
    return torch.cat([each.double() for each in magnitudes + hashes])


def _encode(x: Tensor, units: Tensor, layout: Layout) -> Tensor:
    """Return the multiples of the units in pairs, as low + 2^16 high in int32: not all backends can sum int16."""
    levels = x.new_zeros(len(x) + len(x) % 2, dtype=torch.int16)
    for indices, (blocks, out) in _view_blocks(layout, x, levels):
        out.copy_((blocks / units[indices, None]).round_().nan_to_num_(0, 0, 0))
    levels[1::2].sub_(levels[::2].lt(0).short())
    return levels.view(torch.int32)


def _decode(words: Tensor, units: Tensor, is_same: Tensor, own: Tensor, layout: Layout) -> None:
    """Overwrite `own: (d,)` with the multiples of the units, but for the blocks that are the same at all nodes."""
    levels = words.view(torch.int16)
    levels[1::2].add_(levels[::2].lt(0).short())
    for indices, (blocks, summed) in _view_blocks(layout, own, levels):
        blocks.copy_(torch.where(is_same[indices, None], blocks, summed * units[indices, None]))
