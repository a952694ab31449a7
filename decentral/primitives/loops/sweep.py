"""Runs a sweep in CPU memory: one loop takes each tile of all vectors through a table of operations.

So each vector is read and written once, and all sequences of operations share one compilation. A simulation runs
thousands of small sweeps in a step, so all that depends only on the outline is cached.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from itertools import pairwise
from math import sqrt
from threading import get_ident
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.loops.bits import fill_bytes, split_bytes
from decentral.primitives.loops.floats import from_bfloat16, to_bits
from decentral.primitives.loops.loading import Loader
from decentral.primitives.loops.short_blocks import (
    fit_least_squares,
    round_to_largest,
    round_to_signs,
    round_wide_block,
)
from decentral.primitives.loops.tiles import (
    BLOCKS,
    LINE_BYTES,
    TILE,
    allocate_lines,
    create_tile,
    tile_step,
    view_address,
)
from decentral.primitives.quantizer import BLOCK, WIDE_BLOCK
from decentral.primitives.sweep import Operands, Outline

LEAST_THREAD_ELEMENTS = 1 << 18
"""The fewest elements for which a further thread is started; fewer take less time than its start."""
_NAMES = ("zero_", "scale", "add_", "measure_norm", "encode", "add_decoded_", "add_differences_")
_ZERO, _SCALE, _ADD, _MEASURE, _ENCODE, _ADD_DECODED, _ADD_DIFFERENCES = range(len(_NAMES))
_ENCODE_DIFFERENCE = len(_NAMES)
uint = np.uintp
_STEP = np.dtype(
    [
        *[(name, np.int64) for name in ("kind", "operation", "target", "source", "base_operation", "base")],
        *[(name, np.int64) for name in ("first", "stop", "bits")],
        *[("highest", np.float64), ("lowest", np.float32)],
    ],
    align=True,
)
"""A row of the table. `first` and `stop` are among the addresses, and `source` repeats a target that has none.

An addition takes along the scaling of its target before it: it adds to the `base`, times the factor of that operation.
"""


def call_loop(dtype: str) -> None:
    """Make numba load the loop for vectors of a NumPy type."""
    _run_tiles(np.zeros(0, _STEP), np.zeros(0, dtype), np.zeros(0, np.int64), 0, 0, 0, 0, 0)


LOADERS = {torch.float32: Loader(call_loop, "float32"), torch.float64: Loader(call_loop, "float64")}


def sweep(like: Tensor, outline: Outline, operands: Operands, threads: int) -> float:
    size = like.numel()
    dtype = like.dtype
    if not (outline.is_quantized and dtype in LOADERS and like.is_contiguous() and LOADERS[dtype].is_ready(size)):
        return NotImplemented  # type: ignore[no-any-return]
    steps, temporaries = _tabulate(outline, len(operands.vectors))
    factors = np.array([*operands.factors, 1.0], np.float32 if dtype is torch.float32 else np.float64)
    addresses = _list_addresses(outline, operands, size, dtype)
    arguments = (steps, factors, addresses, len(operands.vectors), temporaries, size)
    parts = min(threads, size // LEAST_THREAD_ELEMENTS)
    if parts > 1:
        first, *others = pairwise([*(size * part // parts // TILE * TILE for part in range(parts)), size])
        with ThreadPoolExecutor(len(others)) as pool:
            # Each thread holds the tensors, which must outlive it also if the caller is interrupted.
            helpers = [pool.submit(lambda part, _: _run_tiles(*arguments, *part), each, operands) for each in others]
            squares = _run_tiles(*arguments, *first) + sum(helper.result() for helper in helpers)
    else:
        squares = _run_tiles(*arguments, 0, size)
    torch.autograd.graph.increment_version(outline.list_written(operands))  # torch has not seen the writes
    return float(np.float32(sqrt(squares)))


@lru_cache(maxsize=1 << 10)
def _tabulate(outline: Outline, vectors: int) -> tuple[NDArray[Any], int]:
    """Return the table of steps, and the number of temporaries. One is zeroed only if it is read before it is set."""
    steps: list[tuple[float, ...]] = []
    temporaries: set[int] = set()
    for index, ((name, places, code), part) in enumerate(zip(outline.operations, outline.messages, strict=True)):
        kind = _NAMES.index("scale" if name == "copy_" else name)
        for place in places[1:] if kind in (_ZERO, _SCALE) else places:
            if place < 0 and place not in temporaries:
                steps.append((_ZERO, index, place, place, *[0] * 7))
        temporaries.update(place for place in places if place < 0)
        rules: tuple[float, ...] = (0, 0, 0)
        if code is not None and (quantizer := code.short_quantizer) is not None:
            rules = (quantizer.bits, quantizer.highest, quantizer.lowest)
        if kind == _ENCODE and len(places) == 2:
            kind = _ENCODE_DIFFERENCE
        base: tuple[float, ...] = (len(outline.operations), places[0])  # the target itself, times 1
        if kind == _ADD and places[0] != places[1] and steps and steps[-1][:3] == (_SCALE, index - 1, places[0]):
            base = (index - 1, steps.pop()[3])
        steps.append((kind, index, places[0], places[-1], *base, vectors + part.start, vectors + part.stop, *rules))
    return np.array(steps, _STEP), -min(temporaries, default=0)


def _list_addresses(outline: Outline, operands: Operands, size: int, dtype: torch.dtype) -> NDArray[np.int64]:
    """Return the address of each vector and message, and make sure that the loop stays within them."""
    for vector in operands.vectors:
        assert (vector.numel(), vector.dtype, vector.is_cpu, vector.is_contiguous()) == (size, dtype, True, True)
    for message, code in zip(operands.messages, outline.message_codes, strict=True):
        assert (message.is_cpu, message.is_contiguous()) == (True, True)
        assert message.nbytes >= code.count_bytes(size)
    return np.array([tensor.data_ptr() for tensor in operands.vectors + operands.messages], np.int64)


def _run_tiles(
    steps: Any, factors: Any, addresses: Any, vectors: int, temporaries: int, size: int, first: int, stop: int
) -> float:
    """Take the elements from `first` to `stop` through all steps, and return the sum of the measured squares."""
    tiles, kept = _find_scratch(get_ident(), temporaries, factors.dtype)
    return float(_run_steps(steps, factors, addresses, vectors, tiles, kept, size, first, stop))


@lru_cache(maxsize=1 << 7)
def _find_scratch(thread: int, temporaries: int, dtype: np.dtype[Any]) -> tuple[NDArray[Any], NDArray[Any]]:  # noqa: ARG001
    """Return a thread's tile, and its memory for a tile of each temporary. No sweep reads what an earlier one left."""
    return create_tile(), allocate_lines(temporaries * TILE, dtype)


@jit
def _run_steps(
    steps: Any, factors: Any, addresses: Any, vectors: Any, tiles: Any, kept: Any, size: Any, first: Any, stop: Any
) -> Any:
    tile = tiles[0]
    squares = 0.0
    share = -(-TILE * factors.itemsize // (LINE_BYTES * max(len(steps), 1))) * LINE_BYTES  # that each step touches
    for start in range(first, stop, TILE):
        count = min(TILE, stop - start)
        ahead = (start + TILE) * factors.itemsize
        end = min(start + 2 * TILE, stop) * factors.itemsize
        for step in steps:
            _touch(tile, addresses, vectors, ahead, min(ahead + share, end))
            ahead += share
            factor = factors[uint(step.operation)]
            target = view_address(_locate(step.target, start, addresses, kept), count, factors)
            source = view_address(_locate(step.source, start, addresses, kept), count, factors)
            if step.kind == _ZERO:
                for i in range(count):
                    target[i] = 0
            elif step.kind == _SCALE:
                _scale(target, source, factor, step.target == step.source)
            elif step.kind == _ADD:
                base = view_address(_locate(step.base, start, addresses, kept), count, factors)
                _add(target, base, factors[uint(step.base_operation)], source, factor, step.target == step.base)
            elif step.kind == _MEASURE:
                squares += _sum_squares(target)
            elif step.kind in (_ADD_DECODED, _ADD_DIFFERENCES):
                for message in range(step.first, step.stop):
                    scales, packed = _view_message(tile, addresses[message], step.bits, size, start, count)
                    if step.kind == _ADD_DIFFERENCES and message == step.first:
                        _read(tile, scales, packed, step)
                    else:
                        _add_message(target, tile, scales, packed, step, factor)
            else:
                _load_difference(tile.values, target, source, step.kind == _ENCODE_DIFFERENCE)
                _write(tile, addresses[step.first], step, size, start, count)
    return squares


@subroutine
def _locate(place: Any, start: Any, addresses: Any, kept: Any) -> Any:
    """Return the address of a vector's tile."""
    if place < 0:
        return np.int64(kept.ctypes.data) + (-place - 1) * TILE * kept.itemsize
    return addresses[place] + start * kept.itemsize


@tile_step
def _touch(tile: Any, addresses: Any, vectors: Any, first: Any, stop: Any) -> None:
    """Read a byte of each cache line from byte `first` to `stop` of all vectors, so that it is there when it is needed.

    The processor fetches ahead only at a steady pace. A step that reads a whole tile from main memory outruns it, and
    waits. So each step touches its share of the next tile. Leaving lines out is slower than touching none.
    """
    if first < stop:
        touched = np.uint8(0)
        for vector in range(vectors):
            content = view_address(addresses[vector], stop, tile.codes)
            at = first
            while at < stop:
                touched = np.uint8(touched ^ content[uint(at)])
                at += LINE_BYTES
        tile.packed[0] ^= touched  # or the reads would be optimized away


@tile_step
def _scale(target: Any, source: Any, factor: Any, is_in_place: Any) -> None:
    if is_in_place:  # the other loop is not vectorized if its arrays overlap
        for i in range(target.size):
            target[i] *= factor
    else:
        for i in range(target.size):
            target[i] = source[i] * factor


@tile_step
def _add(target: Any, base: Any, base_factor: Any, source: Any, factor: Any, is_in_place: Any) -> None:
    if is_in_place:
        for i in range(target.size):
            target[i] = _add_fused(target[i] * base_factor, source[i], factor)
    else:
        for i in range(target.size):
            target[i] = _add_fused(base[i] * base_factor, source[i], factor)


@subroutine(fastmath={"contract"})
def _add_fused(total: Any, value: Any, factor: Any) -> Any:
    """Round this product, and no other, together with the sum, as torch's `add_` does."""
    return total + value * factor


@subroutine(fastmath={"reassoc"})
def _sum_squares(values: Any) -> Any:
    total = 0.0
    for i in range(values.size):
        total += np.float64(values[i]) * np.float64(values[i])
    return total


@tile_step
def _load_difference(out: Any, values: Any, reference: Any, has_reference: Any) -> None:
    """Write `values - reference`, or the values, and zeros into the rest of the tile."""
    if has_reference:
        for i in range(values.size):
            out[i] = values[i] - reference[i]
    else:
        for i in range(values.size):
            out[i] = values[i]
    for i in range(values.size, TILE):
        out[uint(i)] = 0


@tile_step
def _view_message(tile: Any, address: Any, bits: Any, size: Any, start: Any, count: Any) -> Any:
    """Return a tile's scales as uint16, and the bytes of its codes, within a message for `size` elements."""
    if bits == 16:
        earlier, own, blocks = start // WIDE_BLOCK, 1, (size + WIDE_BLOCK - 1) // WIDE_BLOCK
    else:
        earlier, own, blocks = start // BLOCK, (count + BLOCK - 1) // BLOCK, (size + BLOCK - 1) // BLOCK
    codes = view_address(address + 2 * blocks + start * bits // 8, (count * bits + 7) // 8, tile.codes)
    return view_address(address + 2 * earlier, own, tile.wide_codes), codes


@tile_step
def _write(tile: Any, address: Any, step: Any, size: Any, start: Any, count: Any) -> None:
    """Encode the tile's values into a message for `size` elements."""
    scales, packed = _view_message(tile, address, step.bits, size, start, count)
    if step.bits == 16:
        round_wide_block(tile, view_address(packed.ctypes.data, count, tile.wide_codes), step.highest)
    elif step.bits > 2:
        round_to_largest(tile, step.highest)
    elif step.bits == 1:
        round_to_signs(tile, count)
    else:
        fit_least_squares(tile)
    for block in range(BLOCKS):
        if block < scales.size:
            scales[block] = to_bits(tile.scales[block]) >> 16
    if step.bits < 16:
        for i in range(count, TILE):
            tile.codes[uint(i)] = 0
        fill_bytes(packed, packed.size, tile.codes, tile.code_quads, 8 if step.bits == 1 else step.bits)


@tile_step
def _read(tile: Any, scales: Any, packed: Any, step: Any) -> None:
    """Write the tile's values from a message, and its first scale."""
    lowest = step.lowest
    if step.bits == 16:
        codes = view_address(packed.ctypes.data, packed.size // 2, tile.wide_codes)
        scale = tile.scales[0] = from_bfloat16(scales[0])
        for i in range(codes.size):
            tile.values[i] = (np.float32(codes[i]) + lowest) * scale
        return
    split_bytes(packed, packed.size, tile.codes, tile.code_quads, step.bits)
    for block in range(scales.size):
        scale = from_bfloat16(scales[block])
        for i in range(BLOCK):
            tile.values[uint(block * BLOCK + i)] = (np.float32(tile.codes[uint(block * BLOCK + i)]) + lowest) * scale


@tile_step
def _add_message(target: Any, tile: Any, scales: Any, packed: Any, step: Any, factor: Any) -> None:
    """Add a multiple of a message; or under `add_differences_`, of what `_read` has read minus the message."""
    if step.bits == 16:
        codes = view_address(packed.ctypes.data, target.size, tile.wide_codes)
        _add_wide_block(target, tile, codes, from_bfloat16(scales[0]), step, factor)
        return
    split_bytes(packed, packed.size, tile.codes, tile.code_quads, step.bits)
    whole = target.size // BLOCK
    for block in range(whole):  # a constant length makes the loop faster
        _add_block(target, tile, block * BLOCK, BLOCK, from_bfloat16(scales[block]), step, factor)
    if whole < scales.size:
        _add_block(target, tile, whole * BLOCK, target.size % BLOCK, from_bfloat16(scales[whole]), step, factor)


@tile_step
def _add_block(target: Any, tile: Any, first: Any, length: Any, scale: Any, step: Any, factor: Any) -> None:
    lowest = step.lowest
    if step.kind == _ADD_DECODED:
        for i in range(length):
            at = uint(first + i)
            target[at] += (np.float32(tile.codes[at]) + lowest) * scale * factor
    else:
        for i in range(length):
            at = uint(first + i)
            subtracted = (np.float32(tile.codes[at]) + lowest) * scale
            target[at] = (target[at] + tile.values[at] * factor) - subtracted * factor


@tile_step
def _add_wide_block(target: Any, tile: Any, codes: Any, scale: Any, step: Any, factor: Any) -> None:
    lowest = step.lowest
    if step.kind == _ADD_DECODED:
        for i in range(target.size):
            target[i] += (np.float32(codes[i]) + lowest) * scale * factor
    else:
        rounding = (tile.scales[0] + scale) * np.float32(2)
        for i in range(target.size):
            difference = tile.values[i] - (np.float32(codes[i]) + lowest) * scale
            target[i] += (np.float32(0) if abs(difference) <= rounding else difference) * factor
