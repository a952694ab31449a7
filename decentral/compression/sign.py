"""Sign compression, one bit for each number and one norm for each tensor: C(x) = (|x|_1 / d) sign(x).

The sign of a zero is its sign bit, +1 or -1, at the sender too. With 0, as from torch.sign, nodes' copies would differ.

Seide et al. 2014; as a contraction, Karimireddy et al. 2019 (arXiv:1901.09847): delta = |x|_1^2 / (d |x|_2^2), which is
at least 1/d, and 2/pi for normally distributed numbers.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

import numpy as np
from torch import Tensor

from decentral.compiled import jit
from decentral.compression.compiled_passes import (
    LANES,
    add_magnitudes,
    apply_signs,
    drain_lanes,
    infinity_key,
    load_difference,
    pack_signs,
    update_target,
)
from decentral.compression.compressor import Array, Compressor, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.message_checks import read_scales, read_words
from decentral.compression.random_key import RandomKey
from decentral.interface.fused_loops import CHUNK


class Parts(NamedTuple):
    words: Array  # (ceil(d / 64),) sign bits
    scales: Array  # one for each tensor


@dataclass(frozen=True)
class Sign(Compressor):
    """Sign compressor. A message has the sign bits, lowest first, and then the norms.

    Args:
        norms: one norm for each parameter tensor, or one for the whole vector.
    """

    norms: Literal["tensor", "vector"] = "tensor"

    @cached_property
    def tensor_ends(self) -> Array:
        """End of each tensor with its own norm."""
        return np.cumsum(self.space.tensor_sizes if self.norms == "tensor" else [self.space.size])

    @property
    def _bit_bytes(self) -> int:
        return -(-self.space.size // 8)

    @property
    def message_bytes(self) -> int:
        return self._bit_bytes + len(self.tensor_ends) * self.space.number_bytes

    @property
    def contraction(self) -> float:
        return 1.0 / int(np.diff(self.tensor_ends, prepend=0).max())

    @property
    def has_kernels(self) -> bool:
        return True

    def load_kernels(self) -> GPUKernels:
        return self._kernels

    @cached_property
    def _kernels(self) -> GPUKernels:
        from decentral.compression.kernels.sign import SignKernels

        return SignKernels(self.space.size, tuple(self.tensor_ends.tolist()))

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        words = np.empty(-(-self.space.size // 64), np.uint64)
        limit = infinity_key(self.space.number_type)
        scales = np.empty(len(self.tensor_ends), self.space.number_type)
        unsendable = _encode(source.x, source.reference, self.tensor_ends, words, scales, limit)
        if unsendable:
            return int(unsendable)
        out[: self._bit_bytes] = words.view(np.uint8)[: self._bit_bytes]
        out[self._bit_bytes :] = scales.view(np.uint8)
        if source.target.size:
            _decode(words, scales, self.tensor_ends, source.target, source.step, True)
        return 0

    def _parse(self, message: Array, key: RandomKey) -> Parts:  # noqa: ARG002
        words = read_words(message[: self._bit_bytes], self.space.size, "sign")
        return Parts(words, read_scales(message[self._bit_bytes :], self.space))

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        _decode(*parts, self.tensor_ends, *sink)


@jit
def _encode(x: Any, reference: Any, ends: Any, words: Any, scales: Any, limit: Any) -> Any:
    u = np.empty(CHUNK, x.dtype)
    lanes = np.zeros(LANES)
    unsendable = 0
    tensor = 0
    begin = 0
    for start in range(0, x.size, CHUNK):
        size = min(CHUNK, x.size - start)
        unsendable += load_difference(u[:size], x, reference, start, limit)
        pack_signs(words, start, u, size)
        done = 0
        while done < size:  # a chunk may hold the ends of several tensors
            upto = min(size, ends[tensor] - start)
            add_magnitudes(lanes, u[done:upto])
            done = upto
            if start + done == ends[tensor]:
                scales[tensor] = drain_lanes(lanes) / (ends[tensor] - begin)
                begin = ends[tensor]
                tensor += 1
    return unsendable


@jit
def _decode(words: Any, scales: Any, ends: Any, target: Any, weight: Any, adding: Any) -> None:
    values = np.empty(CHUNK, scales.dtype)
    tensor = 0
    for start in range(0, target.size, CHUNK):
        size = min(CHUNK, target.size - start)
        done = 0
        while done < size:
            upto = min(size, ends[tensor] - start)
            scale = scales[tensor]
            for i in range(done, upto):
                values[np.uintp(i)] = scale
            done = upto
            if start + done == ends[tensor]:
                tensor += 1
        apply_signs(words, start, values, size)
        update_target(target, start, weight, values[:size], adding)
