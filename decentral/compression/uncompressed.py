"""No compression: C is the identity, with which every compressed method must equal its uncompressed form."""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from decentral.compiled import jit
from decentral.compression.compiled_passes import add_to_target, infinity_key, load_difference, update_target
from decentral.compression.compressor import Array, Compressor, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.message_checks import read_numbers
from decentral.compression.random_key import RandomKey
from decentral.interface.fused_loops import CHUNK


@dataclass(frozen=True)
class Identity(Compressor):
    @property
    def message_bytes(self) -> int:
        return self.space.size * self.space.number_bytes

    @property
    def contraction(self) -> float:
        return 1.0

    @property
    def variance(self) -> float:
        return 0.0

    @property
    def is_linear(self) -> bool:
        return True

    @property
    def has_kernels(self) -> bool:
        return True

    def load_kernels(self) -> GPUKernels:
        from decentral.compression.kernels.casting import CastKernels

        return CastKernels(self.space.size, "none")

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        return int(_copy(*source, out.view(self.space.number_type), infinity_key(self.space.number_type)))

    def _parse(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        return read_numbers(message, self.space)

    def _decode(self, parts: Array, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        update_target(sink.target, 0, sink.weight, parts, sink.adding)


@jit
def _copy(x: Any, reference: Any, target: Any, step: Any, out: Any, limit: Any) -> Any:
    unsendable = 0
    for start in range(0, x.size, CHUNK):
        u = out[start : start + CHUNK]
        unsendable += load_difference(u, x, reference, start, limit)
        add_to_target(target, start, step, u)
    return unsendable
