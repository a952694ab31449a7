"""Casts to 16-bit floats: rounded to the nearest, ties to even, so not unbiased. Numbers out of range are refused.

bf16   8 bits of significand, range of float32: relative error up to 2^-8
fp16  11 bits of significand, from 2^-14 to 65504: relative error up to 2^-11; smaller numbers lose precision
"""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.compression.compiled_passes import load_difference, magnitude_key
from decentral.compression.compressor import Array, Compressor, MalformedMessageError, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.random_key import RandomKey
from decentral.interface.fused import add_bfloat16, add_differences_, is_fusible
from decentral.interface.fused_loops import CHUNK, view_as_bits, view_as_float, widen_bfloat16
from decentral.primitives.dispatch import runs_on_kernels


@dataclass(frozen=True)
class Cast(Compressor):
    """A compressor that rounds each number to 16 bits. Vectors without a compiled pass are cast by torch, unchecked."""

    format: ClassVar[torch.dtype]
    relative_error: ClassVar[float]  # upper bound
    overflow_from: ClassVar[float]  # least float32 number that rounds to infinity
    infinity_pattern: ClassVar[int]  # bit pattern of infinity

    @abstractmethod
    def _round(self, *arguments: Any) -> int: ...

    @property
    def has_kernels(self) -> bool:
        return True

    def load_kernels(self) -> GPUKernels:
        from decentral.compression.kernels.casting import CastKernels

        name: Literal["bf16", "fp16"] = "bf16" if self.format == torch.bfloat16 else "fp16"
        return CastKernels(self.space.size, name, int(magnitude_key(np.float32(self.overflow_from))[0]))

    def _has_pass(self, x: Tensor) -> bool:
        return x.is_meta or is_fusible([x]) or (self.fits_kernels and runs_on_kernels(x))

    @property
    def message_bytes(self) -> int:
        return 2 * self.space.size

    @property
    def contraction(self) -> float:
        return 1.0 - self.relative_error**2

    def encode(self, x: Tensor, out: Tensor, key: RandomKey, memory: Tensor | None = None) -> Tensor:
        if not self._has_pass(x):
            out.view(self.format).copy_(x)
            return out
        return super().encode(x, out, key, memory)

    def add(self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey) -> None:
        if self._has_pass(x):
            super().add(x, weights, messages, key)
            return
        for j, weight in sorted(weights.items()):
            x.add_(messages[j].view(self.format).to(x.dtype) * weight)

    def add_differences(
        self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey
    ) -> None:
        if x.is_meta:
            return
        others = sorted(weights.keys() - {key.node})
        given = {j: messages[j].to(x.device) for j in (key.node, *others)}
        if self._has_pass(x):
            for j, message in given.items():
                self.read(message, key, j)
        own, *vectors = (message.view(self.format) for message in given.values())
        add_differences_(x, [weights[j] for j in others], vectors, own)

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        limit = magnitude_key(np.float32(self.overflow_from))
        if self.space.number_type is np.float64:  # float64 is rounded to float32 first, so less suffices to overflow
            below = np.nextafter(np.float32(self.overflow_from), np.float32(0))
            limit = magnitude_key((np.float64(self.overflow_from) + np.float64(below)) / 2)
        return self._round(*source, out.view(np.uint16), limit)

    def _parse(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        patterns = message.view(np.uint16)
        if _max_pattern(patterns) >= self.infinity_pattern:
            raise MalformedMessageError("found values that are not finite; required: finite values")
        return patterns


@dataclass(frozen=True)
class BFloat16(Cast):
    format = torch.bfloat16
    relative_error = 2.0**-8
    overflow_from = 3.3961775292304601e38  # (2 - 2^-8) 2^127
    infinity_pattern = 0x7F80

    def add(self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey) -> None:
        if runs_on_kernels(x) or x.is_meta or not is_fusible([x]):
            super().add(x, weights, messages, key)
            return
        ordered = sorted(weights.items())
        for j, _ in ordered:
            self.read(messages[j], key, j)
        add_bfloat16(x, [weight for _, weight in ordered], [messages[j].view(torch.bfloat16) for j, _ in ordered])

    def _round(self, *arguments: Any) -> int:
        return int(_to_bfloat16(*arguments))

    def _decode(self, parts: Array, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        _from_bfloat16(parts, *sink)


@dataclass(frozen=True)
class Float16(Cast):
    format = torch.float16
    relative_error = 2.0**-11
    overflow_from = 65520.0
    infinity_pattern = 0x7C00

    def _round(self, *arguments: Any) -> int:
        return int(_to_float16(*arguments))

    def _decode(self, parts: Array, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        _from_float16(parts, *sink)


@jit
def _to_bfloat16(x: Any, reference: Any, target: Any, step: Any, out: Any, limit: Any) -> Any:
    u = np.empty(CHUNK, x.dtype)
    unsendable = 0
    for start in range(0, x.size, CHUNK):
        part = out[start : start + CHUNK]
        unsendable += load_difference(u[: part.size], x, reference, start, limit)
        for i in range(part.size):
            part[i] = _round_to_bfloat16(np.float32(u[i]))
        if target.size:
            for i in range(part.size):
                target[np.uintp(start + i)] += step * widen_bfloat16(part[i])
    return unsendable


@jit
def _from_bfloat16(patterns: Any, target: Any, weight: Any, adding: Any) -> None:
    if adding:
        for i in range(target.size):
            target[i] += weight * widen_bfloat16(patterns[i])
    else:
        for i in range(target.size):
            target[i] = widen_bfloat16(patterns[i])


@subroutine
def _round_to_bfloat16(single: Any) -> Any:
    bits = view_as_bits(single)
    odd = np.uint32((bits >> np.uint32(16)) & np.uint32(1))
    return np.uint16(np.uint32(bits + np.uint32(0x7FFF) + odd) >> np.uint32(16))


@jit
def _to_float16(x: Any, reference: Any, target: Any, step: Any, out: Any, limit: Any) -> Any:
    u = np.empty(CHUNK, x.dtype)
    unsendable = 0
    for start in range(0, x.size, CHUNK):
        part = out[start : start + CHUNK]
        unsendable += load_difference(u[: part.size], x, reference, start, limit)
        for i in range(part.size):
            part[i] = _round_to_float16(np.float32(u[i]))
        if target.size:
            for i in range(part.size):
                target[np.uintp(start + i)] += step * _widen(part[i])
    return unsendable


@jit
def _from_float16(patterns: Any, target: Any, weight: Any, adding: Any) -> None:
    if adding:
        for i in range(target.size):
            target[i] += weight * _widen(patterns[i])
    else:
        for i in range(target.size):
            target[i] = _widen(patterns[i])


@subroutine
def _round_to_float16(single: Any) -> Any:
    magnitude = view_as_bits(abs(single))
    odd = np.uint32((magnitude >> np.uint32(13)) & np.uint32(1))
    normal = np.uint32(magnitude + np.uint32(0xC8000FFF) + odd) >> np.uint32(13)
    # The sum rounds subnormals: their unit, 2^-24, is an ulp of 0.5.
    subnormal = np.uint32(view_as_bits(abs(single) + np.float32(0.5)) - np.uint32(0x3F000000))
    sign = np.uint32((view_as_bits(single) >> np.uint32(16)) & np.uint32(0x8000))
    return np.uint16((subnormal if magnitude < np.uint32(0x38800000) else normal) | sign)


@subroutine
def _widen(pattern: Any) -> Any:
    """Convert float16 to float32: shift exponent and significand, then multiply by the difference of the biases."""
    sign = np.uint32((pattern & np.uint32(0x8000)) << np.uint32(16))
    magnitude = np.uint32((pattern & np.uint32(0x7FFF)) << np.uint32(13))
    return view_as_float(np.uint32(magnitude | sign)) * np.float32(2.0**112)


@jit
def _max_pattern(patterns: Any) -> Any:
    top = np.uint16(0)
    for i in range(patterns.size):
        top = max(top, np.uint16(patterns[i] & np.uint16(0x7FFF)))
    return top
