"""A sweep: weighted sums of vectors of one length and of their messages, and encodings of these, one after another.

    zero_              target = 0
    copy_, scale       target = factor * source
    add_               target += factor * source
    encode             message = pack(source - reference), or pack(source)
    add_decoded_       target += factor * unpack(message), for each message
    add_differences_   target += factor * (unpack(first message) - unpack(other)), for each other message
    measure_norm       the sweep returns the 2-norm that its source has at this point

The loop and the kernel read and write each vector once. They take the codecs whose messages have the scales of one of
`QUANTIZERS`, and then its codes.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive
from decentral.primitives.quantizer import Code, Quantizer, cut_blocks, unpack_short_scales

QUANTIZERS = {
    16: Quantizer(16, 32767, "largest", is_short=True),
    8: Quantizer(8, 127, "largest", is_short=True),
    4: Quantizer(4, 7, "largest", is_short=True),
    2: Quantizer(2, 2, "least squares", is_short=True),
    1: Quantizer(1, 0.5, "mean", is_short=True),
}
"""For each number of bits, a quantizer whose error is smaller than any block."""
Operation: TypeAlias = tuple[str, tuple[int, ...], Code | None]
"""The name of an operation, the places of its vectors, and the codec of its messages, if it has any.

A place is an index into `Operands.vectors`, or a negative number for a temporary, which begins as zeros. The target
comes first.
"""
_WITHOUT_TARGET = ("encode", "measure_norm")


class Operands(NamedTuple):
    """The numbers and tensors of one sweep."""

    factors: list[float]  # one for each operation
    vectors: list[Tensor]  # each once
    messages: list[Tensor]  # those of each operation in turn, so one may occur several times


@dataclass(frozen=True, eq=False)
class Outline:
    """The operations of a sweep, without their operands. Its identity is the key of what is made from it."""

    operations: tuple[Operation, ...]
    messages: tuple[slice, ...]  # for each operation, its part of `Operands.messages`
    message_codes: tuple[Code, ...]  # for each of `Operands.messages`
    written_vectors: tuple[int, ...]  # indices into `Operands.vectors`
    written_messages: tuple[int, ...]  # indices into `Operands.messages`
    is_quantized: bool  # whether all codecs have one of `QUANTIZERS`

    def list_written(self, operands: Operands) -> list[Tensor]:
        """Return the vectors and messages that the sweep changes."""
        vectors = [operands.vectors[index] for index in self.written_vectors]
        return vectors + [operands.messages[index] for index in self.written_messages]


@lru_cache(maxsize=1 << 10)
def build_outline(operations: tuple[Operation, ...], message_counts: tuple[int, ...]) -> Outline:
    """Return the outline of some operations, given how many messages each has."""
    parts = tuple(slice(*bounds) for bounds in pairwise(accumulate(message_counts, initial=0)))
    message_codes: list[Code] = []
    written_vectors = set()
    written_messages = []
    for (name, places, code), count in zip(operations, message_counts, strict=True):
        if name == "encode":
            written_messages.append(len(message_codes))
        if name not in _WITHOUT_TARGET and places[0] >= 0:
            written_vectors.add(places[0])
        if code is not None:
            message_codes += [code] * count
    is_quantized = all(code.short_quantizer in QUANTIZERS.values() for code in message_codes)
    written = (tuple(sorted(written_vectors)), tuple(written_messages))
    return Outline(operations, parts, tuple(message_codes), *written, is_quantized)


@primitive(loop=True, kernel=True)
@torch.no_grad()
def sweep(like: Tensor, outline: Outline, operands: Operands, threads: int) -> float:  # noqa: ARG001
    """Perform the operations, and return the measured norm, or 0. Only a measurement makes the host wait for a GPU.

    Args:
        like: has the length, the dtype and the device of the vectors. Any two of these are the same or do not overlap.
        threads: how many the loop may use.
    """
    vectors = defaultdict(lambda: torch.zeros_like(like), enumerate(operands.vectors))
    norm = 0.0
    for (name, places, code), part, factor in zip(outline.operations, outline.messages, operands.factors, strict=True):
        first, *others = (vectors[place] for place in places)
        if code is not None:
            _use_messages(name, code, operands.messages[part], first, others, factor)
        elif name == "zero_":
            first.zero_()
        elif name == "add_":
            first.add_(others[0], alpha=factor)
        elif name == "measure_norm":
            # The loop takes over in the middle of a run. In float64, the order of its sum does not show in float32.
            norm = float(torch.linalg.vector_norm(first.double() if first.is_cpu else first).float())
        else:
            torch.mul(others[0], factor, out=first)
    return norm


def _use_messages(
    name: str, code: Code, messages: list[Tensor], vector: Tensor, reference: list[Tensor], factor: float
) -> None:
    size = len(vector)
    messages = [message[: code.count_bytes(size)] for message in messages]
    if name == "encode":
        messages[0].copy_(code.pack(vector - reference[0] if reference else vector))
        return
    quantizer = code.short_quantizer
    # A message may begin at any address. Another codec gets a copy, which it can view as wider numbers.
    first, *others = (message.to(vector.device, copy=quantizer is None) for message in messages)
    decoded = code.unpack(first, size)
    if name == "add_decoded_":
        vector.add_(decoded.to(vector.dtype) * factor)
    for other in others:
        other_decoded = code.unpack(other, size)
        if name == "add_decoded_":
            vector.add_(other_decoded.to(vector.dtype) * factor)
        elif quantizer is None or quantizer.bits < 16:
            vector.add_(decoded.to(vector.dtype) * factor).sub_(other_decoded.to(vector.dtype) * factor)
        else:
            # Up to twice the sum of both scales may be rounding alone, and what is equal on all nodes must stay so.
            scale_bytes = quantizer.count_scale_bytes(size)
            rounding = (unpack_short_scales(first[:scale_bytes]) + unpack_short_scales(other[:scale_bytes])) * 2
            difference = cut_blocks(decoded - other_decoded, quantizer.short_block)
            difference.masked_fill_(difference.abs() <= rounding[:, None], 0.0)
            vector.add_(difference.view(-1)[:size].to(vector.dtype).mul_(factor))
