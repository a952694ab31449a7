"""The codec of the tree all-reduce for main memory: three loops of machine code, which do not hold the GIL.

Each loop walks a table of pieces, and takes a block through all of its operations in registers. `trees/codec.py`
describes those, and has the same arithmetic in torch.
"""

import ctypes
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from threading import Lock

import numpy as np
import torch
from llvmlite import ir

from decentral.compression.block_levels import BLOCK
from decentral.compression.fusion import tree_blocks, tree_norms
from decentral.compression.fusion.lanes import FLOAT32, INT32, Lanes
from decentral.compression.fusion.machine_code import load_function
from decentral.compression.fusion.words import Word, allocate, begin_function, load_floats, prefetch, store_floats
from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback, is_rotated
from decentral.compression.trees.codec import FEEDBACK, Codec, Operands, Piece, Slot
from decentral.compression.trees.norms import LEAST_SCALE
from decentral.compression.trees.rotation import STEP_STRIDE

_TILE_BLOCKS = 16
"""Blocks whose scales are computed together, and kept on the stack."""
_ARGUMENTS = 9
_compiling = Lock()


class CompiledCodec(Codec):
    """The codec for contiguous float32 gradients in main memory."""

    def __init__(
        self, slots: Sequence[Slot], pieces: Sequence[Piece], bits: int, nodes: int, device: torch.device
    ) -> None:
        super().__init__(slots, pieces, bits, nodes, device)
        self._slot_table = np.array(slots, np.int64)
        self._piece_table = np.array(pieces, np.int64).reshape(-1, len(Piece._fields))
        self._size = max((slot.start + slot.rows * slot.columns for slot in slots), default=0)
        self._scratch_bytes = tree_norms.count_scratch_bytes(max((slot.columns for slot in slots), default=0))
        with _compiling:
            self._measure, self._encode, self._decode = load_kernels(bits)

    def measure(self, operands: Operands) -> None:
        gradient, norms, *_ = self._list_addresses(operands)
        scratch = torch.empty(self._scratch_bytes, dtype=torch.uint8, device="cpu")
        self._measure(self._slot_table.ctypes.data, len(self.slots), gradient, norms, scratch.data_ptr())

    def encode(self, operands: Operands, first: int, stop: int) -> None:
        table = self._piece_table[first:stop]
        self._encode(table.ctypes.data, len(table), *self._list_addresses(operands), operands.step, self.nodes)

    def decode(self, operands: Operands) -> None:
        table = self._piece_table
        self._decode(table.ctypes.data, len(table), *self._list_addresses(operands), operands.step, self.nodes)
        torch.autograd.graph.increment_version(operands.gradient)  # torch has not seen the writes

    def _list_addresses(self, operands: Operands) -> list[int]:
        """Return the addresses of the operands' tensors, and make sure that the kernels stay within the floats."""
        for vector in (operands.gradient, operands.errors) if has_error_feedback(self.bits) else (operands.gradient,):
            assert (vector.dtype, vector.is_cpu, vector.is_contiguous()) == (torch.float32, True, True)
            assert len(vector) >= self._size
        assert operands.nonfinite.is_cpu
        return [tensor.data_ptr() for tensor in operands[:-1]]  # type: ignore[union-attr]


@cache
def load_kernels(bits: int) -> tuple[Callable[..., None], ...]:
    """Return the functions that measure, encode and decode in so many bits; compile those that no cache has."""
    writers = (
        ("measure", "", 5, partial(tree_norms.write_measuring_kernel, "measure")),
        ("encode", bits, _ARGUMENTS, lambda: _PieceLoop("encode", bits).write_encoding()),
        ("decode", bits, _ARGUMENTS, lambda: _PieceLoop("decode", bits).write_decoding()),
    )
    return tuple(
        ctypes.CFUNCTYPE(None, *[ctypes.c_int64] * arguments)(load_function(name, f"trees {variant}", write))
        for name, variant, arguments, write in writers
    )


class _PieceLoop:
    """Emits a function `(pieces, number of pieces, *operands, nodes)`. Its methods run once, at compile time."""

    def __init__(self, name: str, bits: int) -> None:
        self._module, self._zero, arguments = begin_function(name, _ARGUMENTS)
        self._pieces, self._piece_count, self._gradient, self._norms, self._messages = arguments[:5]
        self._errors, self._nonfinite, self._step, nodes = arguments[5:]
        self._builder = self._zero.builder
        self._bits = bits
        self._nodes = nodes.to_lanes(FLOAT32)
        self._block_bytes = TREE_CODES[bits].count_bytes(BLOCK)
        self._tile = allocate(self._builder, 4 * (_TILE_BLOCKS * BLOCK + tree_norms.LANES))

    def write_encoding(self) -> ir.Module:
        """Emit `Codec.encode`."""
        share = self._nodes.fill(1) / self._nodes
        with self._loop_over_blocks():
            address = self._gradient + self._offset
            prefetch(self._builder, address.value, 4 * BLOCK)
            values = load_floats(address, self._remaining, BLOCK)
            if has_error_feedback(self._bits):
                self._encode_with_feedback(values)
            else:
                self._write_sum(self._rotate(values) if is_rotated(self._bits) else values * share)
        return self._module

    def write_decoding(self) -> ir.Module:
        """Emit `Codec.decode`."""
        share = self._nodes.fill(1) / (self._nodes * BLOCK)
        with self._loop_over_blocks():
            message = self._locate_message(self._fields["message"])
            values = tree_blocks.read_block(self._bits, message)
            if has_error_feedback(self._bits):
                is_finite = tree_blocks.read_scale(self._bits, message) < float("inf")
                with self._builder.if_then(self._builder.not_(is_finite.to_scalar()), likely=False):
                    self._locate_flag(self._step).store(self._step.to_lanes(INT32))
            if is_rotated(self._bits):
                values = self._rotate_back(values, share)
            store_floats(self._gradient + self._offset, self._remaining, values)
        return self._module

    def _encode_with_feedback(self, values: Lanes) -> None:
        address = self._errors + self._offset
        prefetch(self._builder, address.value, 4 * BLOCK)
        last_step = self._step - 1
        are_valid = (self._locate_flag(last_step).load(INT32) ^ last_step.to_lanes(INT32)) > 0
        errors = load_floats(address, self._remaining, BLOCK).where(are_valid, 0.0)
        limits = self._load_scales() * self._nodes
        fed_back = (errors * FEEDBACK).maximum(limits * -1).minimum(limits)
        total = self._write_sum(self._rotate(values + fed_back))
        lost = total - tree_blocks.read_block(self._bits, self._locate_message(self._fields["message"]))
        store_floats(address, self._remaining, errors - fed_back + self._rotate_back(lost, lost.fill(1 / BLOCK)))

    def _rotate(self, values: Lanes) -> Lanes:
        units = values / self._load_scales().maximum(LEAST_SCALE)
        return tree_blocks.multiply_by_hadamard(self._flip_signs(units))

    def _rotate_back(self, values: Lanes, factor: Lanes) -> Lanes:
        return self._flip_signs(tree_blocks.multiply_by_hadamard(values) * factor * self._load_scales())

    def _flip_signs(self, values: Lanes) -> Lanes:
        return tree_blocks.flip_signs(values, tree_blocks.draw_sign_bits(self._seed, self._block))

    def _write_sum(self, own_term: Lanes) -> Lanes:
        """Add the children's messages to the node's term, write the message of the sum, and return the sum."""
        fields = self._fields
        total = [own_term]
        with self._zero.loop_to(fields["children"], carried=total) as child:
            message = self._locate_message(fields["inbox"] + child * fields["stride"])
            total[0] += tree_blocks.read_block(self._bits, message)
        tree_blocks.write_block(total[0], self._bits, self._locate_message(fields["message"]))
        return total[0]

    @contextmanager
    def _loop_over_blocks(self) -> Iterator[None]:
        """Emit the function's loops and its end, around what the context emits for a block.

        Within the context, `_fields` has the piece, `_block` the block's number in its parameter, `_offset` its bytes
        from the start of the bucket, and `_remaining` the parameter's elements from there on.
        """
        with self._zero.loop_to(self._piece_count) as index:
            words = (self._pieces + index * (8 * len(Piece._fields))).load_words(len(Piece._fields))
            self._fields = dict(zip(Piece._fields, words, strict=True))
            start, rows, columns, norms, first, blocks = words[:6]
            size = rows * columns
            self._seed = tree_blocks.hash_words((self._step * STEP_STRIDE + size).to_lanes(INT32))
            with first.loop_to(first + blocks, _TILE_BLOCKS) as self._tile_start:
                tile_stop = (self._tile_start + _TILE_BLOCKS).minimum(first + blocks)
                if is_rotated(self._bits):
                    count = (tile_stop - self._tile_start) * BLOCK
                    codes = self._norms + norms
                    tree_norms.write_scales(codes, rows, columns, self._tile_start * BLOCK, count, self._tile)
                with self._tile_start.loop_to(tile_stop) as self._block:
                    self._offset = (start + self._block * BLOCK) * 4
                    self._remaining = size - self._block * BLOCK
                    yield
        self._builder.ret_void()

    def _load_scales(self) -> Lanes:
        return (self._tile + (self._block - self._tile_start) * (4 * BLOCK)).load(FLOAT32, BLOCK)

    def _locate_message(self, first_block: Word) -> Word:
        """Return the address of this block in the piece's message that begins at a block of the messages."""
        return self._messages + (first_block + self._block - self._fields["first"]) * self._block_bytes

    def _locate_flag(self, step: Word) -> Word:
        return self._nonfinite + (step & 1) * 4
