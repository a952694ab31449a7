"""QSGD with any number of levels, and with a norm for each parameter tensor, as published programs have it:

    l_i = floor(s |x_i| / N + r_i), r_i uniform in [0, 1);    C(x)_i = sign(x_i) (N / s) l_i

N is the norm of the numbers that share one. s levels besides 0 take ceil(log2(2 s + 1)) bits with their signs.

C is unbiased with omega = min(d / 4s^2, sqrt(d) / s), where d numbers share a norm. Divided by the published
tau = 1 + min(d / s^2, sqrt(d) / s), which is at least 1 + omega, C is contractive with delta = 1 / tau.

Alistarh et al. 2017 (arXiv:1610.02132), section 3.1; Koloskova et al. 2019 (arXiv:1902.00340), section 3.5.
"""

from dataclasses import dataclass
from functools import cached_property
from math import sqrt
from typing import Any, Literal, NamedTuple

import numpy as np
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.compression.compiled_passes import add_to_target, infinity_key, load_difference, update_target
from decentral.compression.compressor import Array, Compressor, MalformedMessageError, Sink, Source
from decentral.compression.message_checks import read_scales, read_words
from decentral.compression.qsgd import compute_norms, compute_omega
from decentral.compression.random_key import RandomKey, halves, random_bits
from decentral.interface.fused_loops import CHUNK


class Parts(NamedTuple):
    words: Array  # (ceil(d bits / 64),) levels, each plus s
    scales: Array  # N of each group


@dataclass(frozen=True)
class LevelQuantizer(Compressor):
    """Quantizer to s levels. A message has the levels, lowest bits first, and then the norms.

    Args:
        levels: s, from 1 to 32,767.
        groups: sizes of the groups of numbers that share a norm, in order.
        norm: l2, or inf for the maximum.
        unbiased: True if C is unbiased; False divides it by tau, which makes it contractive.
    """

    levels: int
    groups: tuple[int, ...]
    norm: Literal["l2", "inf"] = "l2"
    unbiased: bool = True

    @property
    def bits(self) -> int:
        """Bits of a level and its sign."""
        return (2 * self.levels).bit_length()

    @property
    def _code_bytes(self) -> int:
        return -(-self.space.size * self.bits // 8)

    @property
    def message_bytes(self) -> int:
        return self._code_bytes + len(self.groups) * self.space.number_bytes

    @property
    def _omega(self) -> float:
        return compute_omega(max(self.groups), self.levels)

    @property
    def variance(self) -> float | None:
        return self._omega if self.unbiased else None

    @property
    def contraction(self) -> float | None:
        if not self.unbiased:
            return 1 / self._divisor(max(self.groups))
        return 1 - self._omega if self._omega < 1 else None

    def _divisor(self, size: int) -> float:
        """Return tau for this many numbers."""
        return 1 + min(size / self.levels**2, sqrt(size) / self.levels)

    @cached_property
    def _units(self) -> Array:
        """Value of one level of each group, as a multiple of N."""
        divisors = [1.0 if self.unbiased else self._divisor(size) for size in self.groups]
        return (1 / (self.levels * np.array(divisors))).astype(self.space.number_type)

    @cached_property
    def _ends(self) -> Array:
        return np.cumsum(self.groups)

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        scales = np.zeros(len(self.groups), self.space.number_type)
        limit = infinity_key(self.space.number_type)
        unsendable = compute_norms(source.x, source.reference, self._ends, self.norm == "inf", scales, limit)
        unsendable = unsendable or np.count_nonzero(~np.isfinite(scales))
        if unsendable:
            return int(unsendable)
        words = np.zeros(-(-self._code_bytes // 8), np.uint64)
        grouping = (self._ends, self._units, scales)
        _encode(*source, *grouping, words, limit, self.levels, self.bits, *halves(key.node_stream))
        out[: self._code_bytes] = words.view(np.uint8)[: self._code_bytes]
        out[self._code_bytes :] = scales.view(np.uint8)
        return 0

    def _parse(self, message: Array, key: RandomKey) -> Parts:  # noqa: ARG002
        words = read_words(message[: self._code_bytes], self.space.size * self.bits, "level")
        largest = int(_find_largest(words, self.space.size, self.bits))
        if largest > 2 * self.levels:
            raise MalformedMessageError(f"found the level {largest - self.levels}; required: at most {self.levels}")
        return Parts(words, read_scales(message[self._code_bytes :], self.space))

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        _decode(*parts, self._ends, self._units, self.levels, self.bits, *sink)


@jit
def _encode(
    x: Any,
    reference: Any,
    target: Any,
    step: Any,
    ends: Any,
    units: Any,
    scales: Any,
    words: Any,
    limit: Any,
    levels: Any,
    bits: Any,
    low: Any,
    high: Any,
) -> None:
    u = np.empty(CHUNK, x.dtype)
    begin = 0
    for group in range(ends.size):
        worth = units[group] * scales[group]
        if worth == 0 or np.float64(scales[group]) < 2.0**-1000:  # too small to divide by
            scales[group] = worth = 0
        inverse = levels / np.float64(scales[group]) if scales[group] > 0 else 0.0
        for start in range(begin, ends[group], CHUNK):
            chunk = u[: ends[group] - start]
            load_difference(chunk, x, reference, start, limit)
            for i in range(chunk.size):
                noise = random_bits(low, high, np.uint32(start + i)) * 2.0**-32
                level = min(np.int64(abs(np.float64(chunk[i])) * inverse + noise), levels)
                if chunk[i] < 0:
                    level = -level
                _write(words, (start + i) * bits, np.uint64(level + levels), bits)
                chunk[i] = x.dtype.type(level) * worth
            add_to_target(target, start, step, chunk)
        begin = ends[group]


@subroutine
def _write(words: Any, place: Any, code: Any, bits: Any) -> None:
    """Set the bits from `place` on, which are zero, to a code."""
    word = place >> 6
    shift = place & 63
    words[word] |= code << np.uint64(shift)
    if shift + bits > 64:
        words[word + 1] |= code >> np.uint64(64 - shift)


@subroutine
def _read(words: Any, place: Any, bits: Any) -> Any:
    word = place >> 6
    shift = place & 63
    code = words[word] >> np.uint64(shift)
    if shift + bits > 64:
        code |= words[word + 1] << np.uint64(64 - shift)
    return np.int64(code & ((np.uint64(1) << np.uint64(bits)) - np.uint64(1)))


@jit
def _find_largest(words: Any, size: Any, bits: Any) -> Any:
    largest = np.int64(0)
    for i in range(size):
        largest = max(largest, _read(words, i * bits, bits))
    return largest


@jit
def _decode(
    words: Any, scales: Any, ends: Any, units: Any, levels: Any, bits: Any, target: Any, weight: Any, adding: Any
) -> None:
    values = np.empty(CHUNK, scales.dtype)
    begin = 0
    for group in range(ends.size):
        worth = units[group] * scales[group]
        for start in range(begin, ends[group], CHUNK):
            size = min(CHUNK, ends[group] - start)
            for i in range(size):
                values[i] = scales.dtype.type(_read(words, (start + i) * bits, bits) - levels) * worth
            update_target(target, start, weight, values[:size], adding)
        begin = ends[group]
