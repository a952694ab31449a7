"""The codec of the tree all-reduce for main memory: three loops of machine code, which do not hold the GIL.

Each loop walks a table of pieces, and takes a few blocks through all operations in the cache. `trees/codec.py`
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
from decentral.compression.trees.codec import FEEDBACK, KEPT_RATIO, Codec, Operands, Piece, Slot
from decentral.compression.trees.norms import LEAST_SCALE
from decentral.compression.trees.rotation import STEP_STRIDE

_TILE_BLOCKS = 16
"""Blocks of a tile, whose scales, signs and sums are kept on the stack."""
_TILE_BYTES = 4 * BLOCK * _TILE_BLOCKS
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
        return [tensor.data_ptr() for tensor in operands[:-1]]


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
        self._scales = allocate(self._builder, _TILE_BYTES + 4 * tree_norms.LANES)
        self._sums = allocate(self._builder, _TILE_BYTES)
        self._sign_words = allocate(self._builder, _TILE_BLOCKS * BLOCK // 8)

    def write_encoding(self) -> ir.Module:
        """Emit `Codec.encode`. In a single loop over blocks, each operation would wait for the one before."""
        with self._loop_over_tiles():
            with self._loop_over_blocks():
                self._locate_in_tile(self._sums).store(self._add_children(self._compute_own_term()))
            with self._loop_over_blocks():
                total = self._locate_in_tile(self._sums).load(FLOAT32, BLOCK)
                tree_blocks.write_block(total, self._bits, self._locate_message(self._fields["message"]))
            if has_error_feedback(self._bits):
                with self._loop_over_blocks():
                    self._keep_error()
        return self._module

    def write_decoding(self) -> ir.Module:
        """Emit `Codec.decode`."""
        share = self._nodes.fill(1) / (self._nodes * BLOCK)
        with self._loop_over_tiles(), self._loop_over_blocks():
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

    def _compute_own_term(self) -> Lanes:
        values = self._load_ahead(self._gradient)
        if not is_rotated(self._bits):
            return values * (self._nodes.fill(1) / self._nodes)
        if has_error_feedback(self._bits):
            values += self._take_feedback()
        units = values / self._load_scales().maximum(LEAST_SCALE)
        return tree_blocks.multiply_by_hadamard(self._flip_signs(units))

    def _take_feedback(self) -> Lanes:
        """Subtract from the block's error what is fed back, and return that."""
        last_step = self._step - 1
        are_valid = (self._locate_flag(last_step).load(INT32) ^ last_step.to_lanes(INT32)) > 0
        errors = self._load_ahead(self._errors).where(are_valid, 0.0)
        limits = self._load_scales() * self._nodes
        fed_back = (errors * FEEDBACK).maximum(limits * -1).minimum(limits)
        store_floats(self._errors + self._offset, self._remaining, fed_back * KEPT_RATIO)
        return fed_back

    def _add_children(self, own_term: Lanes) -> Lanes:
        fields = self._fields
        total = [own_term]
        with self._zero.loop_to(fields["children"], carried=total) as child:
            message = self._locate_message(fields["inbox"] + child * fields["stride"])
            total[0] += tree_blocks.read_block(self._bits, message)
        return total[0]

    def _keep_error(self) -> None:
        """Add to the block's error what its message has lost."""
        sent = tree_blocks.read_block(self._bits, self._locate_message(self._fields["message"]))
        lost = self._locate_in_tile(self._sums).load(FLOAT32, BLOCK) - sent
        address = self._errors + self._offset
        errors = load_floats(address, self._remaining, BLOCK) + self._rotate_back(lost, lost.fill(1 / BLOCK))
        store_floats(address, self._remaining, errors)

    def _rotate_back(self, values: Lanes, factor: Lanes) -> Lanes:
        return self._flip_signs(tree_blocks.multiply_by_hadamard(values) * factor * self._load_scales())

    def _flip_signs(self, values: Lanes) -> Lanes:
        words = self._sign_words + (self._block - self._tile_start) * (BLOCK // 8)
        return tree_blocks.flip_signs(values, words)

    @contextmanager
    def _loop_over_tiles(self) -> Iterator[None]:
        """Emit the function's outer loops and its end. The context emits a tile of the piece `_fields`."""
        with self._zero.loop_to(self._piece_count) as index:
            words = (self._pieces + index * (8 * len(Piece._fields))).load_words(len(Piece._fields))
            self._fields = dict(zip(Piece._fields, words, strict=True))
            _, rows, columns, norms, first, blocks = words[:6]
            self._size = rows * columns
            step = self._norms.load(INT32) + 1  # the norms begin with the count on which all nodes have agreed
            seed = tree_blocks.hash_words(step * STEP_STRIDE + self._size.to_lanes(INT32))
            with first.loop_to(first + blocks, _TILE_BLOCKS) as self._tile_start:
                self._tile_stop = (self._tile_start + _TILE_BLOCKS).minimum(first + blocks)
                if is_rotated(self._bits):
                    elements = (self._tile_start * BLOCK, (self._tile_stop - self._tile_start) * BLOCK)
                    tree_norms.write_scales(self._norms + norms, rows, columns, *elements, self._scales)
                    self._sign_words.store(tree_blocks.draw_sign_words(seed, self._tile_start, _TILE_BLOCKS))
                yield
        self._builder.ret_void()

    @contextmanager
    def _loop_over_blocks(self) -> Iterator[None]:
        """Emit a loop over the tile's blocks.

        Within the context, `_block` is the block's number in its parameter, `_offset` its bytes from the start of the
        bucket, and `_remaining` the parameter's elements from there on.
        """
        with self._tile_start.loop_to(self._tile_stop) as self._block:
            self._offset = (self._fields["start"] + self._block * BLOCK) * 4
            self._remaining = self._size - self._block * BLOCK
            yield

    def _load_ahead(self, vector: Word) -> Lanes:
        """Read this block of a vector, and begin to load a later one."""
        address = vector + self._offset
        prefetch(self._builder, (address + _TILE_BYTES).value, 4 * BLOCK)
        return load_floats(address, self._remaining, BLOCK)

    def _load_scales(self) -> Lanes:
        return self._locate_in_tile(self._scales).load(FLOAT32, BLOCK)

    def _locate_in_tile(self, tile: Word) -> Word:
        return tile + (self._block - self._tile_start) * (4 * BLOCK)

    def _locate_message(self, first_block: Word) -> Word:
        """Return the address of this block in the piece's message that begins at a block of the messages."""
        return self._messages + (first_block + self._block - self._fields["first"]) * self._block_bytes

    def _locate_flag(self, step: Word) -> Word:
        return self._nonfinite + (step & 1) * 4
