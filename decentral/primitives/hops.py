"""The block quantizer with its scaling and rotation: what a node computes at each hop of the tree all-reduce.

For each block, with g the node's gradient, s the scales of `norms.py`, R the rotation and Q the code:

    v  = R ((g + f) / s) + the messages of the node's children
    m  = Q(v)                                  goes to the parent; the root's m goes down the tree unchanged
    mean = s R^-1 (the root's m) / nodes

Below 4 bits the node keeps its error e, of which f = 0.3 e is fed back; otherwise f = 0:

    e+ = (7/3) f + s R^-1 (v - m)

All of e would inflate Adam's second moment. f is clipped to nodes * s, and the rest of e with it. So an old error, as
that of a spike, neither drowns later gradients, nor moves a row whose gradient is zero. At 16 and 32 bits nothing is
scaled or rotated, and v = g / nodes + the children's messages.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive
from decentral.primitives.norms import LEAST_DIVISOR, compute_scales
from decentral.primitives.pieces import CACHED_ELEMENTS, Operands, Piece, PieceTable, view_count
from decentral.primitives.quantizer import BLOCK, cut_blocks
from decentral.primitives.rotation import draw_signs, rotate, rotate_back

FEEDBACK = 0.3
"""The fraction of the kept error that a message takes along."""
KEPT_RATIO = (1 - FEEDBACK) / FEEDBACK
"""The error that stays, as a multiple of what is fed back."""


@primitive(loop=True, kernel=True)
def encode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable, first: int, stop: int) -> None:
    """Write the messages of `table.pieces[first:stop]`, once all norms and the children's messages have arrived."""
    for piece in _divide_pieces(table.pieces[first:stop], gradient):
        values = gradient[_locate_elements(piece)].float()
        if table.is_rotated:
            _encode_rotated(values, operands, table, piece)
        else:
            _write_sum(_fill_blocks(values * (1 / table.nodes)), operands, table, piece)


@primitive(loop=True, kernel=True)
def decode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable) -> None:
    """Replace the gradient by the mean, once the roots' messages have replaced the node's own."""
    for piece in _divide_pieces(table.pieces, gradient):
        target = gradient[_locate_elements(piece)]
        values = _read(operands, table, piece, piece.message)
        if operands.has_feedback:
            mark_if_nonfinite_(operands.nonfinite, operands.step, values.amax())
        if table.is_rotated:
            values = rotate_back(values, _draw_signs(operands, piece))[: len(target)]
            values.mul_(1 / (BLOCK * table.nodes)).mul_(_find_scales(operands, piece))
        target.copy_(values[: len(target)])


def mark_if_nonfinite_(nonfinite: Tensor, step: int, mean: Tensor) -> None:
    """Have the errors of a step discarded if a mean that is not finite."""
    is_finite = mean.sum(dtype=torch.promote_types(mean.dtype, torch.float32)).isfinite()
    latest = nonfinite[step % 2].view(1)
    # Other lanes may write the flag at the same time, so it must not be read and written back.
    if latest.is_cpu:
        latest.masked_fill_(~is_finite, step)
    else:
        marked = torch.where(is_finite, -1, step).to(latest.dtype).view(1)
        latest.scatter_reduce_(0, torch.zeros_like(latest, dtype=torch.int64), marked, "amax")


def _divide_pieces(pieces: Sequence[Piece], like: Tensor) -> Iterator[Piece]:
    for piece in pieces:
        length = CACHED_ELEMENTS // BLOCK if like.is_cpu else piece.blocks
        for skipped in range(0, piece.blocks, length):
            yield piece._replace(
                first=piece.first + skipped,
                blocks=min(length, piece.blocks - skipped),
                message=piece.message + skipped,
                inbox=piece.inbox + skipped,
            )


def _encode_rotated(values: Tensor, operands: Operands, table: PieceTable, piece: Piece) -> None:
    scales = _find_scales(operands, piece)
    signs = _draw_signs(operands, piece)
    errors = operands.errors[_locate_elements(piece)]
    if operands.has_feedback:
        errors.masked_fill_(operands.nonfinite[(operands.step - 1) % 2] == operands.step - 1, 0.0)
        fed_back = (errors * FEEDBACK).clamp(scales * -table.nodes, scales * table.nodes)
        fed_back += 0.0  # between -0 and 0, devices clamp to different signs
        torch.mul(fed_back, KEPT_RATIO, out=errors)
        values = values + fed_back
    rotated = rotate(_fill_blocks(values / scales.clamp(min=LEAST_DIVISOR)), signs)
    total = _write_sum(rotated, operands, table, piece)
    if operands.has_feedback:
        lost = rotate_back(total - _read(operands, table, piece, piece.message), signs)
        errors += lost[: len(errors)] * (1 / BLOCK) * scales


def _write_sum(total: Tensor, operands: Operands, table: PieceTable, piece: Piece) -> Tensor:
    """Add the children's messages to the node's term, in place; write the message of the sum, and return the sum."""
    for child in range(piece.children):
        total += _read(operands, table, piece, piece.inbox + child * piece.stride)
    _view_message(operands, table, piece, piece.message).copy_(table.code.pack(total))
    return total


def _read(operands: Operands, table: PieceTable, piece: Piece, block: int) -> Tensor:
    return table.code.unpack(_view_message(operands, table, piece, block), piece.blocks * BLOCK)


def _view_message(operands: Operands, table: PieceTable, piece: Piece, block: int) -> Tensor:
    return operands.messages[block * table.block_bytes : (block + piece.blocks) * table.block_bytes]


def _find_scales(operands: Operands, piece: Piece) -> Tensor:
    elements = _locate_elements(piece)
    codes = operands.norms[piece.norms : piece.norms + piece.rows + 2 * piece.columns]
    return compute_scales(codes, piece.rows, piece.columns, elements.start - piece.start, elements.stop - piece.start)


def _draw_signs(operands: Operands, piece: Piece) -> Tensor:
    step = view_count(operands.norms).long() + 1
    return draw_signs(step, piece.rows * piece.columns, piece.first, piece.blocks, step.device)


def _locate_elements(piece: Piece) -> slice:
    """Return a piece's elements in the bucket; the last block of a parameter may lack some."""
    stop = min((piece.first + piece.blocks) * BLOCK, piece.rows * piece.columns)
    return slice(piece.start + piece.first * BLOCK, piece.start + stop)


def _fill_blocks(values: Tensor) -> Tensor:
    return cut_blocks(values, BLOCK).view(-1)
