"""Runs a `FusedPass` over float32 vectors on a GPU as one kernel, which needs no temporary memory.

A program takes `NUMBERS` numbers of every vector through all operations, in registers. The operations are a constant
of the kernel, so its loops and branches over them are gone once Triton has compiled it.
"""

from functools import lru_cache

import torch
from torch import Tensor

from decentral.compression.fusion.outline import Operands, Outline
from decentral.compression.kernels.launch import kernel, launch, tl
from decentral.compression.kernels.level_codes import add_decoded, add_difference, write_blocks
from decentral.compression.stream_code_table import CODES

NUMBERS = 1024
"""Numbers that one program processes; a multiple of the length of all blocks."""


def is_supported(outline: Outline, operands: Operands, like: Tensor) -> bool:
    """Return whether `run_on_gpu` can run a pass whose codes are all `BlockLevels`."""
    device = like.device
    return (
        all(name != "measure_norm" for name, _, _ in outline.operations)
        and all(vector.dtype is torch.float32 and vector.shape == like.shape for vector in (like, *operands.vectors))
        and all(tensor.device == device and tensor.is_contiguous() for tensor in operands.vectors + operands.messages)
    )


def run_on_gpu(outline: Outline, operands: Operands, like: Tensor) -> None:
    """Begin a pass on the current stream of the GPU. Triton compiles each outline at its first use."""
    size = like.numel()
    for message, bits in zip(operands.messages, outline.message_bits, strict=True):
        assert message.dtype is torch.uint8
        assert message.nbytes >= CODES[bits].count_bytes(size)
    arguments = (tuple(operands.vectors), tuple(operands.messages), tuple(map(float, operands.factors)), size)
    constants = _build_constants(outline, len(operands.vectors))
    launch(_run_pass, -(-size // NUMBERS), like.device, *arguments, **constants)
    torch.autograd.graph.increment_version(outline.list_written(operands))  # torch has not seen the writes


@lru_cache(maxsize=1 << 10)
def _build_constants(outline: Outline, vectors: int) -> dict[str, object]:
    """Return the constants of `_run_pass`. Its values are the vectors, one that stays zero, and the temporaries."""
    operations = outline.operations
    count = vectors + 1 - min(place for _, places, _ in operations for place in (0, *places))
    return {
        "NAMES": tuple(name for name, _, _ in operations),
        "TARGETS": tuple(places[0] % count for _, places, _ in operations),
        "SOURCES": tuple(places[1] % count if len(places) > 1 else vectors for _, places, _ in operations),
        "BITS": tuple(bits for _, _, bits in operations),
        "STARTS": (0, *(part.stop for part in outline.messages)),
        "WRITTEN": tuple(place in outline.written_vectors for place in range(count)),
        "N": NUMBERS,
    }


@kernel
def _run_pass(
    vectors: tl.tuple,
    messages: tl.tuple,
    factors: tl.tuple,
    size: tl.tensor,
    NAMES: tl.constexpr,  # this and the next four have an item for each operation; Triton 3.4 takes no nested tuples
    TARGETS: tl.constexpr,  # the index of its first operand among the values
    SOURCES: tl.constexpr,  # that of its second operand, or of the zeros
    BITS: tl.constexpr,
    STARTS: tl.constexpr,  # the index of its first message; at the end, the number of all messages
    WRITTEN: tl.constexpr,  # for each value, whether it is stored
    N: tl.constexpr,
) -> None:
    first = tl.program_id(0).to(tl.int64) * N
    at = first + tl.arange(0, N)
    values = (tl.zeros([N], tl.float32),) * len(WRITTEN)
    for place in tl.static_range(len(vectors)):  # the compiler drops a load whose numbers are only overwritten
        values = _replace(values, place, tl.load(vectors[place] + at, mask=at < size, other=0.0))
    for i in tl.static_range(len(NAMES)):
        target = values[TARGETS[i]]
        source = values[SOURCES[i]]
        if NAMES[i] == "scale":
            target = source * factors[i]
        elif NAMES[i] == "add_":
            target = tl.fma(source, factors[i], target)  # rounded once, as in main memory
        elif NAMES[i] == "encode":
            write_blocks(messages[STARTS[i]], target - source, first, size, BITS[i], N)
        elif NAMES[i] == "add_decoded_":
            for j in tl.static_range(tl.constexpr(STARTS[i]), tl.constexpr(STARTS[i + 1])):
                target = add_decoded(target, messages[j], factors[i], first, size, BITS[i], N)
        elif NAMES[i] == "add_differences_":
            for j in tl.static_range(tl.constexpr(STARTS[i] + 1), tl.constexpr(STARTS[i + 1])):
                target = add_difference(target, messages[STARTS[i]], messages[j], factors[i], first, size, BITS[i], N)
        else:
            tl.static_assert(NAMES[i] == "copy_" or NAMES[i] == "zero_")
            target = source
        values = _replace(values, TARGETS[i], target)
    for place in tl.static_range(len(vectors)):
        if WRITTEN[place]:
            tl.store(vectors[place] + at, values[place], mask=at < size)


@kernel
def _replace(values: tl.tuple, PLACE: tl.constexpr, value: tl.tensor) -> tl.tuple:
    """Return a tuple with one item replaced."""
    replaced = ()
    for place in tl.static_range(len(values)):
        replaced += (value if place == PLACE else values[place],)  # type: ignore[assignment]
    return replaced
