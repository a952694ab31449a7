"""The codec of the tree all-reduce on a GPU: two launches for the norms, and one for each hop and for the mean.

Given the same norms, it has the bits of `trees/codec.py`, which has the equations. A program takes some blocks of one
`Piece`, whose fields it reads from a table. So a kernel is compiled once for each dtype and number of bits.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

import decentral.compression.trees.codec as reference
from decentral.compression.kernels.level_codes import BLOCK
from decentral.compression.kernels.tree_blocks import (
    BLOCKS,
    clamp_below,
    draw_signs,
    list_offsets,
    load_floats,
    locate_floats,
    multiply_by_hadamard,
    read_message,
    store_floats,
    write_levels,
)
from decentral.compression.kernels.tree_norms import (
    LEAST_DIVISOR,
    compute_scales,
    load_slot,
    measure_columns,
    measure_rows,
    plan_columns,
    plan_rows,
)
from decentral.compression.trees.block_codes import has_error_feedback, is_rotated
from decentral.compression.trees.codec import Codec, Operands, Piece, Slot
from decentral.primitives.kernels.device_functions import divide
from decentral.primitives.kernels.launch import compile_only, kernel, tl
from decentral.primitives.kernels.task_table import TaskTable, find_task

FEEDBACK = tl.constexpr(reference.FEEDBACK)
KEPT_RATIO = tl.constexpr(reference.KEPT_RATIO)
FIELDS = tl.constexpr(len(Piece._fields))
FIRST, COUNT, MESSAGE, INBOX, CHILDREN, STRIDE = (
    tl.constexpr(Piece._fields.index(name)) for name in ("first", "blocks", "message", "inbox", "children", "stride")
)


class TritonCodec(Codec):
    """The codec in Triton's kernels, for gradients of any floating-point dtype. Streams may share it."""

    def __init__(
        self, slots: Sequence[Slot], pieces: Sequence[Piece], bits: int, nodes: int, device: torch.device
    ) -> None:
        super().__init__(slots, pieces, bits, nodes, device)
        piece_fields = np.array(pieces, np.int64).reshape(-1, len(Piece._fields))
        self._pieces = TaskTable(piece_fields, -(-piece_fields[:, COUNT.value] // BLOCKS.value), device)
        if is_rotated(bits):
            slot_fields = np.array(slots, np.int64).reshape(-1, len(Slot._fields))
            self._rows = plan_rows(slot_fields, device)
            self._columns = plan_columns(slot_fields, device)

    def measure(self, operands: Operands) -> None:
        gradient = _view_for_kernels(operands.gradient)
        self._rows.launch(measure_rows, 0, len(self.slots), gradient, operands.norms)
        self._columns.launch(measure_columns, 0, len(self.slots), gradient, operands.norms)

    def encode(self, operands: Operands, first: int, stop: int) -> None:
        if first == stop:
            return
        memory = self._view_memory(operands)
        if is_rotated(self.bits):
            arguments = (*memory, operands.norms, operands.errors, operands.nonfinite, operands.step, float(self.nodes))
            self._pieces.launch(_encode_levels, first, stop, *arguments, **self._constants)
        else:
            self._pieces.launch(_encode_floats, first, stop, *memory, 1 / self.nodes, BITS=self.bits)

    def decode(self, operands: Operands) -> None:
        if not self.pieces:
            return
        memory = self._view_memory(operands)
        if is_rotated(self.bits):
            arguments = (*memory, operands.norms, operands.nonfinite, operands.step, 1 / (BLOCK.value * self.nodes))
            self._pieces.launch(_decode_levels, 0, len(self.pieces), *arguments, **self._constants)
        else:
            self._pieces.launch(_decode_floats, 0, len(self.pieces), *memory, BITS=self.bits)

    @property
    def _constants(self) -> dict[str, int]:
        return {"BITS": self.bits, "HAS_FEEDBACK": has_error_feedback(self.bits)}

    def _view_memory(self, operands: Operands) -> tuple[Tensor, Tensor]:
        """Return the gradient and the messages in the dtypes that the kernels take."""
        assert operands.messages.data_ptr() % 16 == 0
        messages = operands.messages.view(torch.float32 if self.bits == 32 else torch.int16)
        return _view_for_kernels(operands.gradient), messages


def compile_codec(bits: int, dtype: torch.dtype, gpu: torch.device) -> None:
    """Compile all kernels that `TritonCodec` launches for gradients of a dtype, whatever their buckets and trees."""
    meta = torch.device("meta")
    slot = Slot(start=0, rows=1, columns=1, norms=0)
    piece = Piece(*slot, first=0, blocks=1, message=0, inbox=0, children=0, stride=0)
    codec = TritonCodec([slot], [piece], bits, 1, meta)
    dtypes = (dtype, torch.uint8, torch.uint8, torch.float32, torch.int32)
    gradient, norms, messages, errors, nonfinite = (torch.empty(4, dtype=kind, device=meta) for kind in dtypes)
    operands = Operands(gradient, norms, messages, errors, nonfinite, step=1)
    with compile_only(gpu):
        if is_rotated(bits):
            codec.measure(operands)
        codec.encode(operands, 0, 1)
        codec.decode(operands)


def _view_for_kernels(gradient: Tensor) -> Tensor:
    return gradient.view(torch.int16) if gradient.dtype == torch.bfloat16 else gradient


@kernel
def _encode_levels(
    table: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    gradient: tl.tensor,
    messages: tl.tensor,
    norms: tl.tensor,
    errors: tl.tensor,
    nonfinite: tl.tensor,
    step: tl.tensor,
    nodes: tl.tensor,
    BITS: tl.constexpr,
    HAS_FEEDBACK: tl.constexpr,
) -> None:
    piece, skipped, count = _find_blocks(table, low, high)
    at, inside = _locate_elements(piece, skipped, count)
    scales, signs = _find_factors(piece, skipped, inside, norms)
    values = load_floats(gradient + at, inside)
    if HAS_FEEDBACK:
        was_finite = tl.load(nonfinite + ((step - 1) & 1)) != step - 1
        kept = tl.where(was_finite, tl.load(errors + at, mask=inside, other=0.0), 0.0)
        fed_back = clamp_below(kept * FEEDBACK, scales * -nodes)
        fed_back = tl.where(fed_back > scales * nodes, scales * nodes, fed_back)
        values += fed_back
    rotated = multiply_by_hadamard(divide(values, tl.maximum(scales, LEAST_DIVISOR)) * signs)
    total = _add_children(rotated, messages, piece, skipped, count, BITS)
    sent = write_levels(messages, tl.load(piece + MESSAGE) + skipped, count, total, BITS)
    if HAS_FEEDBACK:
        lost = multiply_by_hadamard(total - sent) * signs
        tl.store(errors + at, fed_back * KEPT_RATIO + lost * (1 / BLOCK) * scales, mask=inside)


@kernel
def _decode_levels(
    table: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    gradient: tl.tensor,
    messages: tl.tensor,
    norms: tl.tensor,
    nonfinite: tl.tensor,
    step: tl.tensor,
    factor: tl.tensor,
    BITS: tl.constexpr,
    HAS_FEEDBACK: tl.constexpr,
) -> None:
    piece, skipped, count = _find_blocks(table, low, high)
    at, inside = _locate_elements(piece, skipped, count)
    scales, signs = _find_factors(piece, skipped, inside, norms)
    values = read_message(messages, tl.load(piece + MESSAGE) + skipped, count, BITS)
    if HAS_FEEDBACK:
        tl.store(nonfinite + (step & 1), step, mask=tl.max((values != values).to(tl.int32)) > 0)
    store_floats(gradient + at, multiply_by_hadamard(values) * factor * (scales * signs), inside)


@kernel
def _encode_floats(
    table: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    gradient: tl.tensor,
    messages: tl.tensor,
    factor: tl.tensor,
    BITS: tl.constexpr,
) -> None:
    piece, skipped, count = _find_blocks(table, low, high)
    at, inside = _locate_elements(piece, skipped, count)
    total = _add_children(load_floats(gradient + at, inside) * factor, messages, piece, skipped, count, BITS)
    message = locate_floats(messages, tl.load(piece + MESSAGE) + skipped)
    store_floats(message, total, list_offsets() < count * BLOCK)


@kernel
def _decode_floats(
    table: tl.tensor, low: tl.tensor, high: tl.tensor, gradient: tl.tensor, messages: tl.tensor, BITS: tl.constexpr
) -> None:
    piece, skipped, count = _find_blocks(table, low, high)
    at, inside = _locate_elements(piece, skipped, count)
    store_floats(gradient + at, read_message(messages, tl.load(piece + MESSAGE) + skipped, count, BITS), inside)


@kernel
def _find_blocks(table: tl.tensor, low: tl.tensor, high: tl.tensor) -> tl.tuple:
    """Return the fields of this program's piece, the blocks of it that earlier programs take, and this one's count."""
    piece, index = find_task(table, low, high, FIELDS)
    skipped = index * BLOCKS
    return piece, skipped, tl.minimum(tl.load(piece + COUNT) - skipped, BLOCKS).to(tl.int32)


@kernel
def _locate_elements(piece: tl.tensor, skipped: tl.tensor, count: tl.tensor) -> tl.tuple:
    """Return the positions of a program's elements in the bucket, and whether each is one of its piece."""
    start, rows, columns, _ = load_slot(piece)
    first = (tl.load(piece + FIRST) + skipped) * BLOCK
    length = tl.minimum(rows * columns - first, count * BLOCK).to(tl.int32)
    return start + first + list_offsets(), list_offsets() < length


@kernel
def _find_factors(piece: tl.tensor, skipped: tl.tensor, inside: tl.tensor, norms: tl.tensor) -> tl.tuple:
    """Return the scales and the signs of a program's elements."""
    _, rows, columns, first_code = load_slot(piece)
    first_block = tl.load(piece + FIRST) + skipped
    scales = compute_scales(norms + first_code, rows, columns, first_block * BLOCK, inside)
    step = tl.load(norms.to(tl.pointer_type(tl.int32))) + 1  # the count on which all nodes have agreed
    return scales, draw_signs(step, rows * columns, first_block)


@kernel
def _add_children(
    total: tl.tensor, messages: tl.tensor, piece: tl.tensor, skipped: tl.tensor, count: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    """Add the children's messages in their order, by a loop at run time."""
    block = tl.load(piece + INBOX) + skipped
    stride = tl.load(piece + STRIDE)
    remaining = tl.load(piece + CHILDREN)
    while remaining > 0:
        total += read_message(messages, block, count, BITS)
        block += stride
        remaining -= 1
    return total
