"""Emits the loops that measure the norms of gradients in main memory, and that expand their codes to scales.

`trees/norms.py` describes both, and has the same arithmetic in torch. Only the order of sums differs.
"""

from functools import reduce
from operator import add

from llvmlite import ir

from decentral.compression.fusion.lanes import FLOAT32, INT8, INT32, Lanes
from decentral.compression.fusion.words import Word, begin_function, load_floats, prefetch
from decentral.compression.trees import norms
from decentral.compression.trees.codec import Slot

LANES = 16
"""Columns that are processed together."""
_ROWS = 4
"""Rows that are added to the columns' sums together, which saves loads and stores of those sums."""
_STATISTICS = 3  # of a column: the sum and the maximum of its relative magnitudes, and its peak
_STATISTIC_BYTES = 4 * LANES


def count_scratch_bytes(columns: int) -> int:
    """Return the memory that the measuring kernel needs for a matrix with so many columns."""
    return -(-columns // LANES) * _STATISTICS * _STATISTIC_BYTES


def write_measuring_kernel(name: str) -> ir.Module:
    """Return the function `(slots, number of slots, gradient, norms, scratch)`, which writes the norms' codes.

    It reads each row twice, but the second time from the cache.
    """
    module, zero, (slots, count, gradient, codes, scratch) = begin_function(name, 5)
    zeros = Lanes.of_constants(zero.builder, FLOAT32, [0.0] * LANES)
    with zero.loop_to(count) as index:
        start, rows, columns, first_code = (slots + index * (8 * len(Slot._fields))).load_words(len(Slot._fields))
        matrix = gradient + start * 4
        row_codes = codes + first_code
        with zero.loop_to(columns, LANES) as column:
            for address in _locate_statistics(scratch, column):
                address.store(zeros)
        with zero.loop_to(rows, _ROWS) as first_row:
            # Beyond the matrix, the last row is taken again with the factor 0.
            numbers = [(first_row + offset).minimum(rows - 1) for offset in range(_ROWS)]
            addresses = [matrix + number * columns * 4 for number in numbers]
            factors = []
            for offset, (number, address) in enumerate(zip(numbers, addresses, strict=True)):
                inverse_norm = _measure_row(address, columns, row_codes + number)
                factors.append(inverse_norm * (rows - first_row - offset).minimum(1).maximum(0).to_lanes(FLOAT32))
            _add_rows(addresses, factors, columns, scratch)
        _encode_columns(scratch, rows, columns, row_codes + rows)
    zero.builder.ret_void()
    return module


def write_scales(codes: Word, rows: Word, columns: Word, first: Word, count: Word, out: Word) -> None:
    """Emit the loop that writes the scales of `count` elements of a matrix from `first` on, and up to `LANES` more."""
    stop = first + count
    with (first // columns).loop_to((stop - 1) // columns + 1) as row:
        row_norm = _decode_norms((codes + row).load(INT8))
        row_start = row * columns
        with row_start.maximum(first).loop_to((row_start + columns).minimum(stop), LANES) as element:
            weight_codes = codes + rows + (element - row_start)
            weight_bits = weight_codes.load(INT8, LANES).convert(INT32) << norms.WEIGHT_SHIFT
            weights = (weight_bits + norms.LEAST_WEIGHT).view(FLOAT32)
            peaks = _decode_norms((weight_codes + columns).load(INT8, LANES))
            (out + (element - first) * 4).store((weights * row_norm).minimum(peaks * norms.PEAK_SHARE))


def _measure_row(row: Word, columns: Word, code: Word) -> Lanes:
    """Write the code of a row's norm, and return the reciprocal of that rounded norm."""
    zero = columns * 0
    length = 2 * LANES
    total = [Lanes.of_constants(row.builder, FLOAT32, [0.0] * length)]
    with zero.loop_to(columns, length, total) as column:
        prefetch(row.builder, (row + column * 4).value, 4 * length)
        total[0] += abs(load_floats(row + column * 4, columns - column, length))
    norm_code = _encode_norms(total[0].fold(add) / columns.to_lanes(FLOAT32))
    code.store(norm_code)
    norm = _decode_norms(norm_code).maximum(norms.LEAST_SCALE)
    return norm.fill(1) / norm


def _add_rows(rows: list[Word], factors: list[Lanes], columns: Word, scratch: Word) -> None:
    """Add some rows to the statistics of the columns; `factors` turn their magnitudes into relative ones."""
    with (columns * 0).loop_to(columns, LANES) as column:
        magnitudes = [abs(load_floats(row + column * 4, columns - column, LANES)) for row in rows]
        relative = [magnitude * factor for magnitude, factor in zip(magnitudes, factors, strict=True)]
        updates = ((add, relative), (Lanes.maximum, relative), (Lanes.maximum, magnitudes))
        for address, (join, terms) in zip(_locate_statistics(scratch, column), updates, strict=True):
            address.store(reduce(join, terms, address.load(FLOAT32, LANES)))


def _encode_columns(scratch: Word, rows: Word, columns: Word, codes: Word) -> None:
    """Write the codes of the columns' weights, and after them those of their peaks."""
    with (columns * 0).loop_to(columns) as column:
        lane = column & (LANES - 1)
        addresses = _locate_statistics(scratch, column - lane)
        total, largest, peak = ((address + lane * 4).load(FLOAT32) for address in addresses)
        mean = total / rows.to_lanes(FLOAT32)
        weight = mean.maximum(largest * (1 / norms.OUTLIER)).where(mean < float("inf"), 1.0)
        weight_bits = weight.view(INT32).maximum(norms.LEAST_WEIGHT).minimum(norms.LARGEST_WEIGHT)
        (codes + column).store(_shift_upward(weight_bits - norms.LEAST_WEIGHT, norms.WEIGHT_SHIFT))
        (codes + columns + column).store(_encode_norms(peak))


def _locate_statistics(scratch: Word, column: Word) -> list[Word]:
    """Return the address of each statistic of the `LANES` columns that begin at a multiple of `LANES`."""
    return [scratch + column * (4 * _STATISTICS) + index * _STATISTIC_BYTES for index in range(_STATISTICS)]


def _encode_norms(values: Lanes) -> Lanes:
    return _shift_upward(abs(values).view(INT32).minimum(norms.LARGEST_NORM), norms.NORM_SHIFT)


def _decode_norms(codes: Lanes) -> Lanes:
    return (codes.convert(INT32) << norms.NORM_SHIFT).view(FLOAT32)


def _shift_upward(bits: Lanes, shift: int) -> Lanes:
    return ((bits + ((1 << shift) - 1)) >> shift).convert(INT8)
