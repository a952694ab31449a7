"""Encodes and decodes the pieces of a bucket in CPU memory, a tile at a time. `hops.py` has the equations."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.hops import FEEDBACK, KEPT_RATIO
from decentral.primitives.loops.bits import fill_bytes, split_bytes
from decentral.primitives.loops.floats import from_bfloat16, load_float, store_float, to_bfloat16, to_bits
from decentral.primitives.loops.loading import Loader
from decentral.primitives.loops.norms import STORED_AS, is_flat, view_stored, write_scales
from decentral.primitives.loops.rotation import begin_rotating_back, draw_signs, end_rotating_back, rotate
from decentral.primitives.loops.short_blocks import decode_eight, fit_unbiased
from decentral.primitives.loops.tiles import (
    BLOCKS,
    LANES,
    TILE,
    add_eight,
    create_tile,
    load_eight,
    store_eight,
    tile_step,
    view_address,
)
from decentral.primitives.norms import LEAST_DIVISOR
from decentral.primitives.pieces import Operands, Piece, PieceTable
from decentral.primitives.quantizer import BLOCK

f32 = np.float32
uint = np.uintp
SPEED = 4
"""Of the definitions, as a multiple of that of a sweep."""
_PIECE = np.dtype([(name, np.int64) for name in Piece._fields])


def call_loops(stored: str) -> None:
    """Make numba load the loops for gradients of a NumPy type."""
    pieces = np.zeros(0, _PIECE)
    gradient, errors, words = np.zeros(0, stored), np.zeros(0, f32), np.zeros(0, np.uint16)
    norms, nonfinite = np.zeros(4, np.uint8), np.zeros(2, np.int32)
    _run_levels(pieces, create_tile(), gradient, norms, words, errors, nonfinite, 1, 1, 1, False)
    _encode_floats(pieces, gradient, words, 1, 16)
    _decode_floats(pieces, gradient, words, 16)


LOADERS = {dtype: Loader(call_loops, stored) for dtype, stored in STORED_AS.items()}


def encode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable, first: int, stop: int) -> None:
    pieces = table.piece_fields.view(_PIECE)[first:stop, 0]
    if not _can_run(gradient, operands, table, len(pieces)):
        return NotImplemented  # type: ignore[no-any-return]
    if table.is_rotated:
        return _run_levels(pieces, *_view_arrays(gradient, operands), operands.step, table.nodes, table.bits, False)
    return _encode_floats(pieces, view_stored(gradient), _view_words(operands), table.nodes, table.bits)


def decode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable) -> None:
    pieces = table.piece_fields.view(_PIECE)[:, 0]
    if not _can_run(gradient, operands, table, len(pieces)):
        return NotImplemented  # type: ignore[no-any-return]
    if table.is_rotated:
        _run_levels(pieces, *_view_arrays(gradient, operands), operands.step, table.nodes, table.bits, True)
    else:
        _decode_floats(pieces, view_stored(gradient), _view_words(operands), table.bits)
    return torch.autograd.graph.increment_version(gradient)  # torch has not seen the writes


def _can_run(gradient: Tensor, operands: Operands, table: PieceTable, pieces: int) -> bool:
    if not is_flat(gradient, table) or (operands.has_feedback and not is_flat(operands.errors, table)):
        return False
    return LOADERS[gradient.dtype].is_ready(table.size * pieces // max(len(table.pieces), 1) // SPEED, pieces)


def _view_words(operands: Operands) -> Any:
    return operands.messages.numpy().view(np.uint16)


def _view_arrays(gradient: Tensor, operands: Operands) -> tuple[Any, Any, Any, Any, Any, Any]:
    norms, errors, nonfinite = operands.norms.numpy(), operands.errors.numpy(), operands.nonfinite.numpy()
    return create_tile(), view_stored(gradient), norms, _view_words(operands), errors, nonfinite


@jit
def _run_levels(
    pieces: Any,
    tiles: Any,
    gradient: Any,
    norms: Any,
    messages: Any,
    errors: Any,
    nonfinite: Any,
    step: Any,
    nodes: Any,
    bits: Any,
    is_decoding: Any,
) -> None:
    tile = tiles[0]
    share = f32(1 / (BLOCK * nodes))
    are_errors_valid = nonfinite[(step - 1) & 1] != step - 1
    shared_step = norms[:4].view(np.int32)[0] + 1
    words = view_address(messages.ctypes.data, messages.size, messages)  # numba counts no references to this array
    for piece in pieces:
        for skipped in range(0, piece.blocks, BLOCKS):
            blocks, start, count = _locate_tile(piece, skipped)
            write_scales(tile.factors, norms, piece.norms, piece.rows, piece.columns, start - piece.start, count)
            draw_signs(tile, shared_step, piece.rows * piece.columns, piece.first, skipped)
            if is_decoding:
                _read_codes(tile, words, piece.message + skipped, blocks, bits)
                for block in range(blocks if errors.size else 0):
                    if not tile.scales[block] < np.inf:
                        nonfinite[step & 1] = step
                _rotate_codes_back(tile, bits)
                for i in range(count):
                    store_float(gradient, start + i, tile.others[i] * share * tile.factors[i])
                continue
            if errors.size:
                _feed_back(tile, gradient, errors, start, count, f32(nodes), are_errors_valid)
            else:
                for i in range(count):
                    tile.others[i] = _divide(load_float(gradient, start + i), tile.factors[i])
            for i in range(count, TILE):
                tile.others[uint(i)] = 0
            rotate(tile)
            for child in range(piece.children):
                _read_codes(tile, words, piece.inbox + child * piece.stride + skipped, blocks, bits)
                _add_decoded(tile, bits)
            fit_unbiased(tile, bits)
            _write_codes(tile, words, piece.message + skipped, blocks, bits)
            if errors.size:
                _rotate_error_back(tile, bits)
                for i in range(count):
                    errors[uint(start + i)] += tile.others[i] * f32(1 / BLOCK) * tile.factors[i]


@jit
def _encode_floats(pieces: Any, gradient: Any, messages: Any, nodes: Any, bits: Any) -> None:
    total = np.empty(TILE, f32)
    share = f32(1 / nodes)
    floats = messages.view(f32)
    for piece in pieces:
        for skipped in range(0, piece.blocks, BLOCKS):
            blocks, start, count = _locate_tile(piece, skipped)
            for i in range(count):
                total[i] = load_float(gradient, start + i) * share
            for i in range(count, blocks * BLOCK):
                total[uint(i)] = 0
            for child in range(piece.children):
                first = (piece.inbox + child * piece.stride + skipped) * BLOCK
                if bits == 16:
                    for i in range(blocks * BLOCK):
                        total[i] += from_bfloat16(messages[uint(first + i)])
                else:
                    for i in range(blocks * BLOCK):
                        total[i] += floats[uint(first + i)]
            first = (piece.message + skipped) * BLOCK
            for i in range(blocks * BLOCK):
                if bits == 16:
                    messages[uint(first + i)] = to_bfloat16(total[i])
                else:
                    floats[uint(first + i)] = total[i]


@jit
def _decode_floats(pieces: Any, gradient: Any, messages: Any, bits: Any) -> None:
    floats = messages.view(f32)
    for piece in pieces:
        start = piece.start + piece.first * BLOCK
        first = piece.message * BLOCK
        for i in range(min(piece.blocks * BLOCK, piece.rows * piece.columns - piece.first * BLOCK)):
            at = uint(first + i)
            store_float(gradient, start + i, from_bfloat16(messages[at]) if bits == 16 else floats[at])


@subroutine
def _locate_tile(piece: Any, skipped: Any) -> Any:
    """Return the blocks of a piece's tile, its first element in the bucket, and how many of its elements exist."""
    blocks = min(BLOCKS, piece.blocks - skipped)
    first = (piece.first + skipped) * BLOCK
    return blocks, piece.start + first, min(blocks * BLOCK, piece.rows * piece.columns - first)


@subroutine
def _divide(value: Any, scale: Any) -> Any:
    return value / (scale if scale > f32(LEAST_DIVISOR) else f32(LEAST_DIVISOR))


@tile_step
def _feed_back(tile: Any, gradient: Any, errors: Any, start: Any, count: Any, nodes: Any, are_valid: Any) -> None:
    """Write the gradient with a part of the error, in units of the scales, and keep the rest of the error."""
    for i in range(count):
        at = uint(start + i)
        limit = tile.factors[i] * nodes
        fed_back = (errors[at] if are_valid else f32(0)) * f32(FEEDBACK)
        fed_back = -limit if fed_back < -limit else fed_back
        fed_back = (limit if fed_back > limit else fed_back) + f32(0)
        errors[at] = fed_back * f32(KEPT_RATIO)
        tile.others[i] = _divide(load_float(gradient, at) + fed_back, tile.factors[i])


@tile_step
def _add_decoded(tile: Any, bits: Any) -> None:
    """Add to the tile's values what its codes stand for."""
    for block in range(BLOCKS):
        scale = tile.scales[block]
        for lane in range(LANES):
            row = load_eight(tile.values, block * BLOCK + lane, LANES)
            total = add_eight(row, decode_eight(tile, block, lane, bits, scale))
            store_eight(tile.values, block * BLOCK + lane, LANES, total)


@tile_step
def _rotate_codes_back(tile: Any, bits: Any) -> None:
    for block in range(BLOCKS):
        scale = tile.scales[block]
        for lane in range(LANES):
            begin_rotating_back(tile, block, lane, decode_eight(tile, block, lane, bits, scale))
    end_rotating_back(tile)


@tile_step
def _rotate_error_back(tile: Any, bits: Any) -> None:
    """Rotate back the tile's values minus what its codes stand for."""
    for block in range(BLOCKS):
        scale = tile.scales[block]
        for lane in range(LANES):
            row = load_eight(tile.values, block * BLOCK + lane, LANES)
            begin_rotating_back(tile, block, lane, add_eight(row, decode_eight(tile, block, lane, bits, -scale)))
    end_rotating_back(tile)


@tile_step
def _read_codes(tile: Any, messages: Any, first: Any, blocks: Any, bits: Any) -> None:
    """Read the codes and scales of some blocks of the messages."""
    for block in range(blocks):
        words, scale_index = _view_block(tile, messages, first + block, bits)
        if bits == 8:
            store_eight(tile.code_words, block * 8, 1, load_eight(words, 0, 1))
        else:
            for i in range(4):
                if i < bits:
                    tile.packed_words[uint(block * bits + i)] = words[i]
        tile.scales[block] = from_bfloat16(messages[scale_index])
    if bits < 8:
        split_bytes(tile.packed, TILE // 8 * bits, tile.codes, tile.code_quads, bits)


@tile_step
def _write_codes(tile: Any, messages: Any, first: Any, blocks: Any, bits: Any) -> None:
    """Write the codes and scales of some blocks of the messages."""
    if bits < 8:
        fill_bytes(tile.packed, TILE // 8 * bits, tile.codes, tile.code_quads, bits)
    for block in range(blocks):
        words, scale_index = _view_block(tile, messages, first + block, bits)
        if bits == 8:
            store_eight(words, 0, 1, load_eight(tile.code_words, block * 8, 1))
        else:
            for i in range(4):
                if i < bits:
                    words[i] = tile.packed_words[uint(block * bits + i)]
        messages[scale_index] = to_bits(tile.scales[block]) >> 16


@subroutine
def _view_block(tile: Any, messages: Any, block: Any, bits: Any) -> Any:
    """Return the codes of a block of the messages as words of 64 bits, and the index of its scale."""
    start = block * (4 * bits + 1)
    return view_address(np.int64(messages.ctypes.data) + 2 * start, bits, tile.packed_words), uint(start + 4 * bits)
