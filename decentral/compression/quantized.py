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

from decentral.compiled import jit, subroutine
from decentral.compression.compiled_passes import infinity_key, load_difference
from decentral.compression.compressor import Array, Compressor, MalformedMessageError, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.message_checks import check_padding, read_scales
from decentral.compression.qsgd import compute_norms, compute_omega
from decentral.compression.random_key import RandomKey, halves, random_bits_16
from decentral.interface.fused_loops import CHUNK, view_as_bits, view_as_float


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
    ints = np.empty(CHUNK + 3, np.int32)
    unsendable = 0
    for block in range(scales.size):
        begin = block * span
        end = min((block + 1) * span, x.size)
        if by_maximum:
            largest = limit.dtype.type(0)  # the key of the block's largest magnitude
            for start in range(begin, end, CHUNK):
                size = min(CHUNK, end - start)
                unsendable += load_difference(u[:size], x, reference, start, limit)
                for i in range(size):
                    largest = max(largest, view_as_bits(abs(u[i])))
            scales[block] = view_as_float(largest)
        inverse = _invert_scale(scales, block, levels)
        worth = unit * scales[block]
        for start in range(begin, end, CHUNK):
            size = min(CHUNK, end - start)
            if not (by_maximum and end - begin <= CHUNK):
                load_difference(u[:size], x, reference, start, limit)
            if stochastic:
                for i in range(size):  # in a loop without float64, twice as many are drawn at a time
                    ints[i] = random_bits_16(low, high, np.uint32(start + i))
                for i in range(size):
                    ints[i] = _round_at_random(u[i] * inverse, ints[i])
            else:
                for i in range(size):
                    ints[i] = np.int32(np.rint(u[i] * inverse))
            pack(codes[start * bits >> 3 :], ints, size, bits)
            if target.size:
                for i in range(size):
                    target[np.uintp(start + i)] += step * (x.dtype.type(ints[i]) * worth)
    return unsendable


@subroutine
def _invert_scale(scales: Any, block: Any, levels: Any) -> Any:
    """Return s / N, slightly reduced so that no level exceeds s. If that would overflow, return 0 and set N to 0."""
    number = scales.dtype.type
    scale = scales[block]
    if scale * number(2.0**120 if scales.itemsize == 4 else 2.0**1000) < 1:
        scales[block] = 0
        return number(0)
    return number(levels) / scale * number(1 - 2.0**-22)


@subroutine
def _round_at_random(value: Any, noise: Any) -> Any:
    """Compute floor(t + r) as the integer part of t + (128 + r), where float32 leaves 16 bits for r: the noise."""
    raised = view_as_float(np.uint32(np.uint32(0x43000000) | noise))
    return np.int32(value + raised) - np.int32(128)


@subroutine
def pack(codes: Any, ints: Any, size: Any, bits: Any) -> None:
    """Pack `size` signed integers of 2, 4 or 8 bits, lowest bits first; `ints` must have room for three more."""
    ints[size] = ints[size + 1] = ints[size + 2] = 0  # they pad the last byte
    mask = np.uint8((1 << bits) - 1)
    nbytes = (size * bits + 7) >> 3
    if bits == 8:
        for i in range(nbytes):
            codes[i] = np.uint8(ints[i])
    elif bits == 4:
        for i in range(nbytes):
            codes[i] = (np.uint8(ints[2 * i]) & mask) | (np.uint8(ints[2 * i + 1]) << np.uint8(4))
    else:
        for i in range(nbytes):
            low = (np.uint8(ints[4 * i]) & mask) | ((np.uint8(ints[4 * i + 1]) & mask) << np.uint8(2))
            high = (np.uint8(ints[4 * i + 2]) & mask) | ((np.uint8(ints[4 * i + 3]) & mask) << np.uint8(2))
            codes[i] = low | (high << np.uint8(4))


@subroutine
def unpack(ints: Any, codes: Any, size: Any, bits: Any) -> None:
    """Unpack `size` integers that `pack` packed, and the padding of their last byte."""
    nbytes = (size * bits + 7) >> 3
    if bits == 8:
        for i in range(nbytes):
            ints[i] = np.int8(codes[i])
    elif bits == 4:
        for i in range(nbytes):
            ints[2 * i] = np.int8(codes[i] << np.uint8(4)) >> np.int8(4)
            ints[2 * i + 1] = np.int8(codes[i]) >> np.int8(4)
    else:
        for i in range(nbytes):
            for j in range(4):
                ints[4 * i + j] = np.int8(codes[i] << np.uint8(6 - 2 * j)) >> np.int8(6)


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
    number = scales.dtype.type
    for block in range(scales.size):
        end = min((block + 1) * span, target.size)
        worth = unit * scales[block]
        for start in range(block * span, end, CHUNK):
            size = min(CHUNK, end - start)
            unpack(ints, codes[start * bits >> 3 :], size, bits)
            if adding:
                for i in range(size):
                    target[np.uintp(start + i)] += weight * (number(ints[i]) * worth)
            else:
                for i in range(size):
                    target[np.uintp(start + i)] = number(ints[i]) * worth
