"""The arguments with which the versions of the compressors' primitives are compared; see `cases.py`."""

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any

import torch
from torch import Tensor

from decentral.primitives.bits import count_packed_bytes
from decentral.primitives.flagged_copy import copy_flagged_
from decentral.primitives.indices import pack_indices, unpack_indices
from decentral.primitives.loops.selection import LONG_BLOCK
from decentral.primitives.quantizer import SIGNS, Blocks, Quantizer, dequantize_, quantize_
from decentral.primitives.random_words import draw_bits_
from decentral.primitives.ranges import count_outside
from decentral.primitives.remainders import adopt_rounded_
from decentral.primitives.selection import Part, draw_indices, select_largest
from decentral.primitives.signs import add_signed_, pack_signs_, sum_signed_
from decentral.primitives.weighted_sum import add_at_, add_product_, add_weighted_, keep_close, sum_into, sum_into_rows
from tests.compression.entries import DTYPES, drawn, drawn_exactly

Cases = Iterator[tuple[Any, ...]]
SIZE = 4099  # more than a loop's chunk and a kernel's tile, and no multiple of anything
STREAM = 0xC313915189C4EC21
RAGGED = (1, 1030, 3, 3061, 4)
QUANTIZERS: list[tuple[Quantizer, Blocks]] = [
    (Quantizer(8, 127, "largest", "random", is_signed=True), 512),
    (Quantizer(8, 127, "largest", is_signed=True), 100),
    (Quantizer(4, 7, "l2", "random", is_signed=True), SIZE),
    (Quantizer(2, 1, "largest", "random", is_signed=True), 2000),
    (Quantizer(4, 7, "l2", "random"), RAGGED),
    (Quantizer(5, 15, "l2", "random"), 36),
    (Quantizer(16, 32_767, "largest", "random"), RAGGED),
    (SIGNS, RAGGED),
    (SIGNS, SIZE),
]


def draw_bytes(*shape: int) -> Tensor:
    return torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def allocate_parts(quantizer: Quantizer, blocks: Blocks, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    count = -(-SIZE // blocks) if isinstance(blocks, int) else len(blocks)
    return draw_bytes(count_packed_bytes(SIZE, quantizer.bits)), drawn(count, dtype).abs()


def list_quantizations() -> Cases:
    for (quantizer, blocks), dtype in product(QUANTIZERS, DTYPES):
        if (quantizer.scale, dtype) == ("l2", torch.float64):  # torch's root may be off by its last bit
            continue
        x, h = drawn_exactly(SIZE, dtype), drawn_exactly(SIZE, dtype, seed=1)
        h[:700] = x[:700]
        units = (0.5, 0.1, 0.3, 1.0, 0.7) if blocks == RAGGED and quantizer != SIGNS else None
        yield x, quantizer, blocks, *allocate_parts(quantizer, blocks, dtype), STREAM, h, h, 0.3, units
    for quantizer, blocks in (QUANTIZERS[0], QUANTIZERS[-1]):
        tiny = drawn_exactly(SIZE) * 2.0**-135
        tiny[-3:] = 2.0**-120  # the least norm that is not sent as 0
        yield tiny, quantizer, blocks, *allocate_parts(quantizer, blocks, torch.float32), STREAM
        residual = drawn_exactly(SIZE)
        yield residual, quantizer, blocks, *allocate_parts(quantizer, blocks, torch.float32), 1, None, residual, -1.0


def list_dequantizations() -> Cases:
    dtypes = [(torch.float32, torch.float32, None), (torch.float32, torch.float32, 0.3)]
    dtypes += [(torch.float32, torch.float64, 0.1), (torch.float64, torch.float64, 0.3)]
    for (quantizer, blocks), (dtype, total, weight) in product(QUANTIZERS, dtypes):
        yield drawn(SIZE, total), quantizer, blocks, *allocate_parts(quantizer, blocks, dtype), weight


def list_selections() -> Cases:
    for dtype, (size, k, block) in product(DTYPES, [(1, 1, 1), (300, 1, 128), (300, 7, 128), (50, 3, 64), (9, 9, 9)]):
        yield drawn_exactly(size, dtype).round(), k, block, drawn_exactly(size, dtype, seed=1).round()
    long = drawn(2 * LONG_BLOCK)
    yield long, 300, LONG_BLOCK, drawn(2 * LONG_BLOCK, seed=1), 16
    yield long.round(), 5000, len(long)
    yield long.index_fill(0, torch.tensor([5, 60_000]), torch.inf), 1, len(long)


def list_draws() -> Cases:
    for stream in (0, -3, 2**62 + 1):
        yield torch.tensor([stream]), (Part(0, 2**32 - 1, 50),)
        yield torch.tensor([stream]), (Part(0, 100, 7), Part(100, 1, 1), Part(101, 30, 30))


def list_indices() -> Cases:
    for size, count in ((1, 1), (300, 30), (300, 300), (1_000_000, 5)):
        yield torch.randperm(size, generator=torch.Generator().manual_seed(0))[:count].sort().values, size


def list_packed_indices() -> Cases:
    for indices, size in list_indices():
        packed = pack_indices(indices, size)
        yield packed, len(indices), size
        for place, bit in product((0, 1, -2, -1), (1, 16, 128)):
            changed = packed.clone()
            changed[place] ^= bit
            yield changed, len(indices), size


def list_ranges() -> Cases:
    for dtype in (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64):
        integers = draw_bytes(SIZE * dtype.itemsize).view(dtype)
        limits = torch.iinfo(dtype)
        yield integers, limits.min, limits.max
        yield integers, limits.min + 1, limits.max // 2
        yield integers, 1, 0x30, 0x70


def list_random_bits() -> Cases:
    for dtype, bits in product((torch.int32, torch.int64), (23, 32)):
        yield torch.zeros(SIZE, dtype=dtype), bits, STREAM, 2**32 - 7


def list_signs() -> Cases:
    for size, dtype in product((1, 16, SIZE), DTYPES):
        yield draw_bytes(count_packed_bytes(size, 1)), drawn(size, dtype)


def list_signed_additions() -> Cases:
    for length, weight, total in product((3, 1500, SIZE), (None, 0.3), DTYPES):
        yield drawn(SIZE, total), weight, draw_bytes(-(-SIZE // length), length // 8 + 2), drawn(length, seed=1)


def list_signed_sums() -> Cases:
    for length, dtype in product((3, 1500), DTYPES):
        signs = draw_bytes(-(-SIZE // length), length // 8 + 1)
        x = drawn_exactly(SIZE, dtype)
        yield drawn(length, dtype), signs, x, drawn_exactly(SIZE, dtype, seed=1)
        yield drawn(length, dtype), signs, x.index_fill(0, torch.tensor([1, 1501]), torch.nan)


def list_sums() -> Cases:
    for count, dtype in product((1, 2, 3, 4, 7), DTYPES):
        for target in (0, count - 1, count):
            vectors = [drawn(SIZE, dtype, seed) for seed in range(count + 1)]
            yield vectors[target], [(j + 1) / 11 for j in range(count)], vectors[:count]


def list_rows_of_sums() -> Cases:
    for dtype in DTYPES:
        terms = torch.tensor([[0, 1, 2], [3, 2, 0]])
        yield torch.zeros(2, 37, dtype=dtype), drawn(6, dtype, 1).view(2, 3), terms, drawn(148, dtype).view(4, 37)


def list_additions() -> Cases:
    for total, kind in product(DTYPES, (torch.float32, torch.bfloat16, torch.float16)):
        own, *vectors = (drawn(SIZE, seed=seed).to(kind) for seed in range(1, 4))
        yield drawn(SIZE, total), [0.3, -0.7], vectors
        yield drawn(SIZE, total), [0.3, -0.7], vectors, own
    yield drawn(SIZE, torch.float64), [0.1], [drawn(SIZE, seed=1)], drawn(SIZE, seed=2), torch.float32


def list_scattered_additions() -> Cases:
    for total in DTYPES:
        yield drawn(100, total), torch.tensor([99, 0, 50, 7]), 0.3, drawn(4)


def list_products() -> Cases:
    for total, weight, rank in product(DTYPES, (None, 0.3), (1, 3)):
        yield drawn(35, total), weight, drawn(rank * 5).view(rank, 5), drawn(rank * 7, seed=1).view(rank, 7)


def list_close_vectors() -> Cases:
    for dtype in DTYPES:
        before = drawn(SIZE, dtype)
        yield before, before + 1e-3 * drawn(SIZE, dtype, seed=1), before, 1e-3


def draw_remainders() -> tuple[Tensor, Tensor]:
    """Return a vector of float32, and one of bfloat16 of which about half is its rounding."""
    vector = drawn(SIZE)
    vector[:6] = torch.tensor([torch.nan, torch.inf, 3.4e38, -0.0, 1 + 2.0**-8, 1 + 3 * 2.0**-8])  # two ties
    vector[6] = torch.tensor(2**31 - 1, dtype=torch.int32).view(torch.float32)  # a NaN whose rounding overflows
    rounded = torch.where(drawn(SIZE, seed=1) < 0, vector.bfloat16(), vector.bfloat16() * 1.5)
    rounded[:7] = torch.tensor([1.0, torch.inf, torch.inf, 0.0, 1.0, 1.015625, 0.0])
    return vector, rounded


def list_remainders() -> Cases:
    for keeps_remainder in (False, True):
        yield *draw_remainders(), keeps_remainder


def list_flagged_copies() -> Cases:
    bounds, flags = [0, 5, 9, 9, 70_000, 70_003, 70_020], torch.tensor([True, False, True, True, False, True])
    for start, stop in ((3, 70_010), (7, 100)):
        yield torch.zeros(stop - start), drawn(stop - start), flags, bounds, start


COMPRESSOR_CASES: dict[Any, Callable[[], Cases]] = {
    quantize_: list_quantizations,
    dequantize_: list_dequantizations,
    select_largest: list_selections,
    draw_indices: list_draws,
    pack_indices: list_indices,
    unpack_indices: list_packed_indices,
    count_outside: list_ranges,
    draw_bits_: list_random_bits,
    pack_signs_: list_signs,
    add_signed_: list_signed_additions,
    sum_signed_: list_signed_sums,
    sum_into: list_sums,
    sum_into_rows: list_rows_of_sums,
    add_weighted_: list_additions,
    add_at_: list_scattered_additions,
    add_product_: list_products,
    keep_close: list_close_vectors,
    adopt_rounded_: list_remainders,
    copy_flagged_: list_flagged_copies,
}
