"""What one node computes for a bucket of gradients in the tree all-reduce, and the reference for the faster codecs.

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

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.compression.block_levels import BLOCK
from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback, is_rotated
from decentral.compression.trees.header import view_count
from decentral.compression.trees.memory import mark_if_nonfinite_
from decentral.compression.trees.norms import LEAST_SCALE, Matrix, compute_scales, measure_norms
from decentral.compression.trees.rotation import draw_signs, multiply_by_hadamard

FEEDBACK = 0.3
"""The fraction of the kept error that a message takes along."""
KEPT_RATIO = (1 - FEEDBACK) / FEEDBACK
"""The error that stays, as a multiple of what is fed back."""
NORM_PADDING = 128
"""Bytes after a bucket's norms that a codec may read, and whose values do not matter."""


class Slot(NamedTuple):
    """Where one parameter lies in a bucket."""

    start: int  # its first element in the bucket's gradient
    rows: int
    columns: int
    norms: int  # its first byte in the bucket's norms


class Piece(NamedTuple):
    """Consecutive blocks of one parameter that travel together. The first four fields are the parameter's `Slot`."""

    start: int
    rows: int
    columns: int
    norms: int
    first: int  # block of the parameter
    blocks: int
    message: int  # block of the messages, at which the node's own message begins, and later the root's
    inbox: int  # the same for the message of the first child
    children: int
    stride: int  # blocks from one child's message to that of the next


class Operands(NamedTuple):
    """The memory of one bucket in one step, all on one device.

    Attributes:
        gradient: `(d,)`, the node's gradient, which `decode` replaces by the mean.
        norms: uint8, with `NORM_PADDING` after the codes. It begins with the count of `header.py`, which seeds the
            signs.
        messages: uint8, whole blocks.
        errors: `(d,)` float32; empty without error feedback.
        nonfinite: `(2,)` int32, the latest even and the latest odd step whose mean was not finite. The errors of such
            a step count as zeros in the next. They are on the device, so that the host need not wait for them.
        step: counts this node's averages of the whole gradient, from 1.
    """

    gradient: Tensor
    norms: Tensor
    messages: Tensor
    errors: Tensor
    nonfinite: Tensor
    step: int


class Codec(ABC):
    """Computes the norms, the messages and the mean of one bucket on one node. No method waits for a GPU.

    Args:
        slots: the bucket's parameters, without empty ones.
        pieces: cover each block of these parameters once.
        bits: of an element in a message.
        nodes: by which the sum is divided.
        device: of the operands.
    """

    def __init__(
        self, slots: Sequence[Slot], pieces: Sequence[Piece], bits: int, nodes: int, device: torch.device
    ) -> None:
        self.slots = slots
        self.pieces = pieces
        self.bits = bits
        self.nodes = nodes
        self.device = device

    @abstractmethod
    def measure(self, operands: Operands) -> None:
        """Write the codes of the gradient's norms. Call it only if `is_rotated(bits)`."""

    @abstractmethod
    def encode(self, operands: Operands, first: int, stop: int) -> None:
        """Write the messages of `pieces[first:stop]`, once all norms and the children's messages have arrived."""

    @abstractmethod
    def decode(self, operands: Operands) -> None:
        """Replace the gradient by the mean, once the roots' messages have replaced the node's own."""


class TorchCodec(Codec):
    """The codec in torch's operations, for any device."""

    def measure(self, operands: Operands) -> None:
        for start, rows, columns, norms in self.slots:
            codes = measure_norms(operands.gradient[start : start + rows * columns].view(rows, columns).float())
            operands.norms[norms : norms + len(codes)] = codes

    def encode(self, operands: Operands, first: int, stop: int) -> None:
        for piece in self.pieces[first:stop]:
            values = operands.gradient[_locate_elements(piece)].float()
            if is_rotated(self.bits):
                self._encode_rotated(operands, piece, values)
            else:
                self._write_sum(operands, piece, _fill_blocks(values * (1 / self.nodes)))

    def decode(self, operands: Operands) -> None:
        for piece in self.pieces:
            target = operands.gradient[_locate_elements(piece)]
            values = self._read(operands, piece, piece.message)
            if has_error_feedback(self.bits):
                mark_if_nonfinite_(operands.nonfinite, operands.step, values.amax())
            if is_rotated(self.bits):
                factors = self._find_scales(operands, piece) * self._draw_signs(operands, piece)[: len(target)]
                values = multiply_by_hadamard(values)[: len(target)] * (1 / (BLOCK * self.nodes)) * factors
            target.copy_(values[: len(target)])

    def _encode_rotated(self, operands: Operands, piece: Piece, values: Tensor) -> None:
        scales = self._find_scales(operands, piece)
        signs = self._draw_signs(operands, piece)
        if has_error_feedback(self.bits):
            errors = operands.errors[_locate_elements(piece)]
            errors.masked_fill_(operands.nonfinite[(operands.step - 1) % 2] == operands.step - 1, 0.0)
            fed_back = (errors * FEEDBACK).clamp(scales * -self.nodes, scales * self.nodes)
            torch.mul(fed_back, KEPT_RATIO, out=errors)
            values = values + fed_back
        rotated = multiply_by_hadamard(_fill_blocks(values / scales.clamp(min=LEAST_SCALE)) * signs)
        total = self._write_sum(operands, piece, rotated)
        if has_error_feedback(self.bits):
            lost = multiply_by_hadamard(total - self._read(operands, piece, piece.message)) * signs
            errors += lost[: len(errors)] * (1 / BLOCK) * scales

    def _write_sum(self, operands: Operands, piece: Piece, total: Tensor) -> Tensor:
        """Add the children's messages to the node's term, write the message of the sum, and return the sum."""
        for child in range(piece.children):
            total = total + self._read(operands, piece, piece.inbox + child * piece.stride)
        self._view_message(operands, piece, piece.message).copy_(TREE_CODES[self.bits].pack(total))
        return total

    def _read(self, operands: Operands, piece: Piece, block: int) -> Tensor:
        return TREE_CODES[self.bits].unpack(self._view_message(operands, piece, block), piece.blocks * BLOCK)

    def _view_message(self, operands: Operands, piece: Piece, block: int) -> Tensor:
        block_bytes = TREE_CODES[self.bits].count_bytes(BLOCK)
        return operands.messages[block * block_bytes : (block + piece.blocks) * block_bytes]

    def _find_scales(self, operands: Operands, piece: Piece) -> Tensor:
        matrix = Matrix(piece.rows, piece.columns)
        elements = _locate_elements(piece)
        codes = operands.norms[piece.norms : piece.norms + matrix.norm_bytes]
        return compute_scales(codes, matrix, elements.start - piece.start, elements.stop - piece.start)

    def _draw_signs(self, operands: Operands, piece: Piece) -> Tensor:
        step = view_count(operands.norms).long() + 1
        return draw_signs(step, piece.rows * piece.columns, piece.first, piece.blocks, self.device)


def _locate_elements(piece: Piece) -> slice:
    """Return a piece's elements in the bucket; the last block of a parameter may lack some."""
    stop = min((piece.first + piece.blocks) * BLOCK, piece.rows * piece.columns)
    return slice(piece.start + piece.first * BLOCK, piece.start + stop)


def _fill_blocks(values: Tensor) -> Tensor:
    return pad(values, (0, -len(values) % BLOCK))
