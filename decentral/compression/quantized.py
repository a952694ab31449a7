"""Quantization: integers of a few bits, rounded at random, in units of a norm: QSGD, and int8 in blocks.

With s = 2^(bits - 1) - 1 levels, and N the norm of x or of each block of x:

    l_i = floor(s x_i / N + r_i), r_i uniform in [0, 1);    C(x)_i = (N / s) l_i

C is unbiased, since E l_i = s x_i / N. A number's variance is at most (N / s)^2 / 4 and at most |x_i| N / s, and N
is at most |x|_2, so omega = min(d / 4s^2, sqrt(d) / s) for blocks of d numbers. Divided by 1 + omega, C is contractive
with delta = 1 / (1 + omega), as in CHOCO (Koloskova et al. 2019, arXiv:1902.00340, section 3.5).

QSGD (Alistarh et al. 2017, arXiv:1610.02132) has the 2-norm; LEAD (arXiv:2007.00232) the maximum norm, 2 bits and
blocks of 512. Rounding has a resolution of 2^-16. Norms too small to divide by, about 2^-120 in float32, are sent as 0.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

import numpy as np
from torch import Tensor

from decentral.compiled import jit
from decentral.compression.compiled_passes import (
    count_unsendable,
    infinity_key,
    largest_key,
    load_difference,
    update_target,
)
from decentral.compression.compressor import Array, Compressor, MalformedMessageError, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.message_checks import check_padding, read_scales
from decentral.compression.qsgd import compute_norms, compute_omega
from decentral.compression.random_key import RandomKey, halves, random_bits_16
from decentral.interface.fused_loops import CHUNK


class Parts(NamedTuple):
    codes: Array  # (ceil(d bits / 8),) bytes
    scales: Array  # N of each block


@dataclass(frozen=True)
class Quantizer(Compressor):
    """QSGD with 2, 4 or 8 bits. A message has the levels, signed integers lowest bits first, and then each N.

    Args:
        bits: bits of a level, 2, 4 or 8.
        norm: l2, or inf for the maximum.
        block: numbers that share a norm, a multiple of 4; 0 for the whole vector.
        unbiased: True if C is unbiased; False divides it by 1 + omega, which makes it contractive.
        stochastic: True to round at random; rounding to the nearest is not unbiased.
    """

    bits: Literal[2, 4, 8] = 4
    norm: Literal["l2", "inf"] = "l2"
    block: int = 0
    unbiased: bool = True
    stochastic: bool = True

    @property
    def levels(self) -> int:
        """s, the number of positive levels."""
        return (1 << (self.bits - 1)) - 1

    @property
    def _block_size(self) -> int:
        return min(self.block or self.space.size, self.space.size)

    @property
    def _omega(self) -> float:
        return compute_omega(self._block_size, self.levels)

    @property
    def _block_count(self) -> int:
        return -(-self.space.size // self._block_size)

    @cached_property
    def _ends(self) -> Array:
        """The index after each block's last number."""
        return np.minimum(self._block_size * np.arange(1, self._block_count + 1), self.space.size)

    @property
    def _code_bytes(self) -> int:
        return -(-self.space.size * self.bits // 8)

    @property
    def message_bytes(self) -> int:
        return self._code_bytes + self._block_count * self.space.number_bytes

    @property
    def variance(self) -> float | None:
        return self._omega if self.unbiased and self.stochastic else None

    @property
    def contraction(self) -> float | None:
        if not self.unbiased and self.stochastic:
            return 1 / (1 + self._omega)
        return 1 - self._omega if self._omega < 1 else None

    @cached_property
    def _unit(self) -> Any:
        """Value of one level, as a multiple of N."""
        divisor = 1.0 if self.unbiased else 1 + self._omega
        return self.space.number_type(1 / (self.levels * divisor))

    @property
    def has_kernels(self) -> bool:
        return self.bits == 8 and self.norm == "inf"

    def load_kernels(self) -> GPUKernels:
        if not self.has_kernels:
            return super().load_kernels()
        from decentral.compression.kernels.quantized import QuantizedKernels

        return QuantizedKernels(self.space.size, self._block_size, float(self._unit), self.stochastic)

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        scales = np.zeros(self._block_count, self.space.number_type)
        limit = infinity_key(self.space.number_type)
        if self.norm == "l2":
            unsendable = compute_norms(source.x, source.reference, self._ends, False, scales, limit)
            unsendable = unsendable or np.count_nonzero(~np.isfinite(scales))
            if unsendable:
                return int(unsendable)
        stream = halves(key.node_stream)
        parameters = (self.levels, self.bits, self._block_size, self.norm == "inf", self.stochastic)
        unsendable = _encode(*source, scales, out[: self._code_bytes], limit, self._unit, *parameters, *stream)
        out[self._code_bytes :] = scales.view(np.uint8)
        return int(unsendable)

    def _parse(self, message: Array, key: RandomKey) -> Parts:  # noqa: ARG002
        codes = message[: self._code_bytes]
        check_padding(codes, self.space.size * self.bits, "level")
        if _has_lowest(codes, self.bits):
            raise MalformedMessageError(f"found the level {-self.levels - 1}; required: at least {-self.levels}")
        return Parts(codes, read_scales(message[self._code_bytes :], self.space))

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        _decode(*parts, self._unit, self.bits, self._block_size, *sink)


@jit
def _encode(
    x: Any,
    reference: Any,
    target: Any,
    step: Any,
    scales: Any,
    codes: Any,
    limit: Any,
    unit: Any,
    levels: Any,
    bits: Any,
    span: Any,
    by_maximum: Any,
    stochastic: Any,
    low: Any,
    high: Any,
) -> Any:
    u = np.empty(CHUNK, x.dtype)
    ints = np.empty(CHUNK, np.int32)
    largest = np.empty(1, limit.dtype)  # the bits of a block's largest magnitude
    unsendable = 0
    for block in range(scales.size):
        begin = block * span
        end = min((block + 1) * span, x.size)
        if by_maximum:
            largest[0] = 0
            for start in range(begin, end, CHUNK):
                size = min(CHUNK, end - start)
                load_difference(u[:size], x, reference, start)
                key = largest_key(u[:size], limit)
                if key >= limit[0]:
                    unsendable += count_unsendable(u[:size], limit)
                largest[0] = max(largest[0], key)
            scales[block] = largest.view(x.dtype)[0]
        inverse = _invert_scale(scales, block, levels)
        worth = unit * scales[block]
        for start in range(begin, end, CHUNK):
            size = min(CHUNK, end - start)
            if not (by_maximum and end - begin <= CHUNK):
                load_difference(u[:size], x, reference, start)
            if stochastic:
                _round_at_random(ints[:size], u, inverse, low, high, start)
            else:
                _round_to_nearest(ints[:size], u, inverse)
            pack(codes[start * bits // 8 :], ints[:size], bits)
            if target.size:
                for i in range(size):
                    u[i] = x.dtype.type(ints[i]) * worth
                update_target(target, start, step, u[:size], True)
    return unsendable


@jit
def _invert_scale(scales: Any, block: Any, levels: Any) -> Any:
    """Return s / N, slightly reduced so that no level exceeds s. If that would overflow, return 0 and set N to 0."""
    number = scales.dtype.type
    scale = scales[block]
    if scale * number(2.0**120 if scales.itemsize == 4 else 2.0**1000) < 1:
        scales[block] = 0
        return number(0)
    return number(levels) / scale * number(1 - 2.0**-22)


@jit
def _round_at_random(ints: Any, values: Any, inverse: Any, low: Any, high: Any, start: Any) -> None:
    """Compute floor(t + r) as the integer part of t + (128 + r), where float32 leaves 16 bits for r."""
    raised = np.empty(CHUNK, np.float32)
    bits = raised.view(np.uint32)
    for i in range(ints.size):
        bits[i] = np.uint32(0x43000000) | random_bits_16(low, high, np.uint32(start + i))
    for i in range(ints.size):
        ints[i] = np.int32(values[i] * inverse + raised[i]) - np.int32(128)


@jit
def _round_to_nearest(ints: Any, values: Any, inverse: Any) -> None:
    for i in range(ints.size):
        ints[i] = np.int32(np.rint(values[i] * inverse))


@jit
def pack(codes: Any, ints: Any, bits: Any) -> None:
    """Pack signed integers of 2, 4 or 8 bits, lowest bits first; the last byte is padded with zeros."""
    per = 8 // bits
    mask = np.uint8((1 << bits) - 1)
    whole = ints.size // per
    if bits == 8:
        for i in range(whole):
            codes[i] = np.uint8(ints[i])
    elif bits == 4:
        for i in range(whole):
            codes[i] = (np.uint8(ints[2 * i]) & mask) | (np.uint8(ints[2 * i + 1]) << np.uint8(4))
    else:
        for i in range(whole):
            low = (np.uint8(ints[4 * i]) & mask) | ((np.uint8(ints[4 * i + 1]) & mask) << np.uint8(2))
            high = (np.uint8(ints[4 * i + 2]) & mask) | ((np.uint8(ints[4 * i + 3]) & mask) << np.uint8(2))
            codes[i] = low | (high << np.uint8(4))
    if whole * per < ints.size:
        last = np.uint8(0)
        for i in range(whole * per, ints.size):
            last |= np.uint8((np.uint8(ints[i]) & mask) << np.uint8(bits * (i - whole * per)))
        codes[whole] = last


@jit
def unpack(ints: Any, codes: Any, bits: Any) -> None:
    """Unpack the integers that `pack` packed."""
    per = 8 // bits
    whole = ints.size // per
    if bits == 8:
        for i in range(whole):
            ints[i] = np.int8(codes[i])
    elif bits == 4:
        for i in range(whole):
            ints[2 * i] = np.int8(codes[i] << np.uint8(4)) >> np.int8(4)
            ints[2 * i + 1] = np.int8(codes[i]) >> np.int8(4)
    else:
        for i in range(whole):
            for j in range(4):
                ints[4 * i + j] = np.int8(codes[i] << np.uint8(6 - 2 * j)) >> np.int8(6)
    for i in range(whole * per, ints.size):
        shift = 8 - bits * (i - whole * per + 1)
        ints[i] = np.int8(codes[whole] << np.uint8(shift)) >> np.int8(8 - bits)


@jit
def _has_lowest(codes: Any, bits: Any) -> Any:
    """True if some integer is -2^(bits - 1), which is not a level."""
    found = np.uint8(0)
    if bits == 8:
        for i in range(codes.size):
            found |= np.uint8(codes[i] == np.uint8(0x80))
    elif bits == 4:
        for i in range(codes.size):
            found |= np.uint8((codes[i] & np.uint8(0xF0)) == np.uint8(0x80))
            found |= np.uint8((codes[i] & np.uint8(0x0F)) == np.uint8(0x08))
    else:
        for i in range(codes.size):
            found |= np.uint8(codes[i] & ~(codes[i] << np.uint8(1)) & np.uint8(0xAA))
    return found != 0


@jit
def _decode(codes: Any, scales: Any, unit: Any, bits: Any, span: Any, target: Any, weight: Any, adding: Any) -> None:
    ints = np.empty(CHUNK, np.int8)
    values = np.empty(CHUNK, scales.dtype)
    for block in range(scales.size):
        end = min((block + 1) * span, target.size)
        worth = unit * scales[block]
        for start in range(block * span, end, CHUNK):
            size = min(CHUNK, end - start)
            unpack(ints[:size], codes[start * bits // 8 :], bits)
            for i in range(size):
                values[i] = scales.dtype.type(ints[i]) * worth
            update_target(target, start, weight, values[:size], adding)
