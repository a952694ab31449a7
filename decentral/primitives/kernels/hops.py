"""Encodes and decodes the pieces of a bucket on a GPU, in one launch each. `hops.py` has the equations.

A program takes some blocks of one `Piece`, whose fields it reads from a table. So a kernel is compiled once for each
dtype and number of bits.
"""

import torch
from torch import Tensor

import decentral.primitives.hops as definition
from decentral.primitives.kernels.device_functions import divide
from decentral.primitives.kernels.launch import compile_only, kernel, tl
from decentral.primitives.kernels.norms import (
    LEAST_DIVISOR,
    compute_scales,
    load_slot,
    measure_norms_,
    upload_norm_tasks,
)
from decentral.primitives.kernels.rotation import draw_signs, rotate, rotate_back
from decentral.primitives.kernels.short_blocks import BLOCK, clamp_below
from decentral.primitives.kernels.task_table import TaskTable, find_task
from decentral.primitives.kernels.tree_messages import (
    BLOCKS,
    list_offsets,
    load_floats,
    locate_floats,
    read_message,
    store_floats,
    view_floats,
    write_levels,
)
from decentral.primitives.pieces import Operands, Piece, PieceTable, Slot
from decentral.primitives.quantizer import Code

FEEDBACK = tl.constexpr(definition.FEEDBACK)
KEPT_RATIO = tl.constexpr(definition.KEPT_RATIO)
FIELDS = tl.constexpr(len(Piece._fields))
FIRST, COUNT, MESSAGE, INBOX, CHILDREN, STRIDE = (
    tl.constexpr(Piece._fields.index(name)) for name in ("first", "blocks", "message", "inbox", "children", "stride")
)


def upload_tasks(table: PieceTable) -> TaskTable:
    """Return the tasks of a bucket's pieces. The first call puts them on its device, with those of its norms."""
    if "pieces" not in table.uploads:
        if table.is_rotated:
            upload_norm_tasks(table)
        programs = -(-table.piece_fields[:, COUNT.value] // BLOCKS.value)
        table.uploads["pieces"] = TaskTable(table.piece_fields, programs, table.device)
    tasks: TaskTable = table.uploads["pieces"]
    return tasks


def encode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable, first: int, stop: int) -> None:
    if first == stop:
        return
    memory = _view_memory(gradient, operands, table)
    if table.is_rotated:
        arguments = (*memory, operands.norms, operands.errors, operands.nonfinite, operands.step, float(table.nodes))
        upload_tasks(table).launch(_encode_levels, first, stop, *arguments, **_list_constants(operands, table))
    else:
        upload_tasks(table).launch(_encode_floats, first, stop, *memory, 1 / table.nodes, BITS=table.bits)


def decode_pieces_(gradient: Tensor, operands: Operands, table: PieceTable) -> None:
    if not table.pieces:
        return
    memory = _view_memory(gradient, operands, table)
    if table.is_rotated:
        arguments = (*memory, operands.norms, operands.nonfinite, operands.step, 1 / (BLOCK.value * table.nodes))
        upload_tasks(table).launch(_decode_levels, 0, len(table.pieces), *arguments, **_list_constants(operands, table))
    else:
        upload_tasks(table).launch(_decode_floats, 0, len(table.pieces), *memory, BITS=table.bits)


def compile_hops(code: Code, has_feedback: bool, dtype: torch.dtype, gpu: torch.device) -> None:
    """Compile all kernels that average gradients of a dtype, whatever their buckets and trees."""
    meta = torch.device("meta")
    slot = Slot(start=0, rows=1, columns=1, norms=0)
    piece = Piece(*slot, first=0, blocks=1, message=0, inbox=0, children=0, stride=0)
    table = PieceTable([slot], [piece], code, 1, meta)
    dtypes = (dtype, torch.uint8, torch.uint8, torch.float32, torch.int32)
    gradient, norms, messages, errors, nonfinite = (torch.empty(4, dtype=kind, device=meta) for kind in dtypes)
    operands = Operands(norms, messages, errors if has_feedback else errors[:0], nonfinite, step=1)
    with compile_only(gpu):
        if table.is_rotated:
            measure_norms_(gradient, norms, table)
        encode_pieces_(gradient, operands, table, 0, 1)
        decode_pieces_(gradient, operands, table)


def _list_constants(operands: Operands, table: PieceTable) -> dict[str, int]:
    return {"BITS": table.bits, "HAS_FEEDBACK": operands.has_feedback}


def _view_memory(gradient: Tensor, operands: Operands, table: PieceTable) -> tuple[Tensor, Tensor]:
    """Return the gradient and the messages in the dtypes that the kernels take."""
    assert operands.messages.data_ptr() % 16 == 0
    return view_floats(gradient), operands.messages.view(torch.float32 if table.bits == 32 else torch.int16)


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
    piece, skipped, count, at, inside = _find_blocks(table, low, high)
    scales, signs = _find_factors(piece, skipped, inside, norms)
    values = load_floats(gradient + at, inside)
    if HAS_FEEDBACK:
        was_finite = tl.load(nonfinite + ((step - 1) & 1)) != step - 1
        kept = tl.where(was_finite, tl.load(errors + at, mask=inside, other=0.0), 0.0)
        fed_back = clamp_below(kept * FEEDBACK, scales * -nodes)
        fed_back = tl.where(fed_back > scales * nodes, scales * nodes, fed_back) + 0.0
        values += fed_back
    rotated = rotate(divide(values, tl.maximum(scales, LEAST_DIVISOR)), signs)
    total = _add_children(rotated, messages, piece, skipped, count, BITS)
    sent = write_levels(messages, tl.load(piece + MESSAGE) + skipped, count, total, BITS)
    if HAS_FEEDBACK:
        lost = rotate_back(total - sent, signs)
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
    piece, skipped, count, at, inside = _find_blocks(table, low, high)
    scales, signs = _find_factors(piece, skipped, inside, norms)
    values = read_message(messages, tl.load(piece + MESSAGE) + skipped, count, BITS)
    if HAS_FEEDBACK:
        tl.store(nonfinite + (step & 1), step, mask=tl.max((values != values).to(tl.int32)) > 0)
    store_floats(gradient + at, rotate_back(values, signs) * factor * scales, inside)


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
    piece, skipped, count, at, inside = _find_blocks(table, low, high)
    total = _add_children(load_floats(gradient + at, inside) * factor, messages, piece, skipped, count, BITS)
    message = locate_floats(messages, tl.load(piece + MESSAGE) + skipped)
    store_floats(message, total, list_offsets() < count * BLOCK)


@kernel
def _decode_floats(
    table: tl.tensor, low: tl.tensor, high: tl.tensor, gradient: tl.tensor, messages: tl.tensor, BITS: tl.constexpr
) -> None:
    piece, skipped, count, at, inside = _find_blocks(table, low, high)
    store_floats(gradient + at, read_message(messages, tl.load(piece + MESSAGE) + skipped, count, BITS), inside)


@kernel
def _find_blocks(table: tl.tensor, low: tl.tensor, high: tl.tensor) -> tl.tuple:
    """Return the fields of this program's piece, the blocks of it that earlier programs take, and this one's count.

    Then follow the positions of its elements in the bucket, and whether each is one of the piece.
    """
    piece, index = find_task(table, low, high, FIELDS)
    skipped = index * BLOCKS
    count = tl.minimum(tl.load(piece + COUNT) - skipped, BLOCKS).to(tl.int32)
    start, rows, columns, _ = load_slot(piece)
    first = (tl.load(piece + FIRST) + skipped) * BLOCK
    length = tl.minimum(rows * columns - first, count * BLOCK).to(tl.int32)
    return piece, skipped, count, start + first + list_offsets(), list_offsets() < length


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
