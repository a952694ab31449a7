"""Runs a sweep over float32 vectors on a GPU as one kernel, which needs no temporary memory.

A program takes `NUMBERS` numbers of every vector through all operations, in registers. The operations are a constant
of the kernel, so its loops and branches over them are gone once Triton has compiled it. The number of an operation's
messages is none: they are copied to one buffer, over which a loop runs. So groups of all sizes share a kernel.

Which sequences of operations a job needs depends on its course, as on a lost node or a new pace. So they are compiled
in the background, while torch computes the same bits.
"""

from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.primitives.kernels.launch import kernel, launch, request_kernel, tl
from decentral.primitives.kernels.stream_messages import add_messages, write_blocks
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile
from decentral.primitives.quantizer import Code
from decentral.primitives.sweep import Operands, Outline, build_outline

NUMBERS = 1024
"""Numbers that one program processes; a multiple of the length of all blocks."""


class _Plan(NamedTuple):
    """A sweep in which the messages that one operation adds or subtracts count as one operand, a run."""

    outline: Outline
    factors: tuple[float, ...]
    runs: list[list[Tensor]]  # in the place of `Operands.messages`


def sweep(like: Tensor, outline: Outline, operands: Operands, threads: int, *, may_wait: bool = False) -> float:  # noqa: ARG001
    """Begin a sweep on the current stream. Unless it `may_wait`, the definition stands in while Triton compiles."""
    if not _is_supported(outline, operands, like):
        return NotImplemented  # type: ignore[no-any-return]
    size = like.numel()
    for message, code in zip(operands.messages, outline.message_codes, strict=True):
        assert message.dtype is torch.uint8
        assert message.nbytes >= code.count_bytes(size)
    plan = _plan_runs(outline, operands)
    vectors = tuple(operands.vectors)
    numbers = (tuple(map(len, plan.runs)), plan.factors, size)
    constants = _build_constants(plan.outline, len(vectors))
    firsts = tuple(run[0] for run in plan.runs)
    if not (may_wait or request_kernel(_sweep, like.device, vectors, firsts, *numbers, **constants)):
        return NotImplemented  # type: ignore[no-any-return]
    buffers = _gather_runs(plan, size)
    launch(_sweep, -(-size // NUMBERS), like.device, vectors, buffers, *numbers, **constants)
    for index in plan.outline.written_messages:
        if buffers[index].data_ptr() != firsts[index].data_ptr():
            firsts[index][: len(buffers[index])] = buffers[index]
    torch.autograd.graph.increment_version(outline.list_written(operands))  # torch has not seen the writes
    return 0.0


def _is_supported(outline: Outline, operands: Operands, like: Tensor) -> bool:
    device = like.device
    return (
        outline.is_quantized
        and all(name != "measure_norm" for name, _, _ in outline.operations)
        and all(vector.dtype is torch.float32 and vector.shape == like.shape for vector in (like, *operands.vectors))
        and all(tensor.device == device and tensor.is_contiguous() for tensor in operands.vectors + operands.messages)
    )


def _plan_runs(outline: Outline, operands: Operands) -> _Plan:
    """Divide each operation's messages into runs, and repeat the operation for each of them."""
    written = {operands.messages[index].data_ptr() for index in outline.written_messages}
    operations = []
    factors = []
    operand_counts = []
    runs: list[list[Tensor]] = []
    for operation, part, factor in zip(outline.operations, outline.messages, operands.factors, strict=True):
        for operation_runs in _list_operands(operation[0], operands.messages[part], written):
            operations.append(operation)
            factors.append(float(factor))
            operand_counts.append(len(operation_runs))
            runs += operation_runs
    return _Plan(build_outline(tuple(operations), tuple(operand_counts)), tuple(factors), runs)


def _list_operands(name: str, messages: list[Tensor], written: set[int]) -> list[list[list[Tensor]]]:
    """Return the runs of an operation, for each time that the kernel performs it."""
    if name == "add_differences_":
        return [[messages[:1], run] for run in _split_runs(messages[1:], written)]
    return [[run] for run in _split_runs(messages, written)] or [[]]


def _split_runs(messages: list[Tensor], written: set[int]) -> Iterator[list[Tensor]]:
    """Yield consecutive messages together. One that the sweep writes stays alone, since its copy would be outdated."""
    for is_written, run in groupby(messages, lambda message: message.data_ptr() in written):
        if is_written:
            yield from ([message] for message in run)
        else:
            yield [*run]


def _gather_runs(plan: _Plan, size: int) -> tuple[Tensor, ...]:
    """Return a buffer for each run, in which its messages follow each other at even addresses. Equal runs share one."""
    buffers: dict[tuple[int, ...], Tensor] = {}
    gathered = []
    for run, code in zip(plan.runs, plan.outline.message_codes, strict=True):
        key = (id(code), *(message.data_ptr() for message in run))
        if len(run) == 1 and run[0].data_ptr() % 2 == 0:
            buffers[key] = run[0]
        elif key not in buffers:
            buffers[key] = _join_messages(run, code.count_bytes(size))
        gathered.append(buffers[key])
    return tuple(gathered)


def _join_messages(messages: list[Tensor], nbytes: int) -> Tensor:
    """Concatenate the first `nbytes` of each message. If that number is odd, put a byte between them."""
    first, *others = (message[:nbytes] for message in messages)
    padding = [first[:1]] if nbytes % 2 else []
    return torch.cat([first, *(part for message in others for part in (*padding, message))])


@lru_cache(maxsize=1 << 10)
def _build_constants(outline: Outline, vectors: int) -> dict[str, object]:
    """Return the constants of `_sweep`. Its values are the vectors, one that stays zero, and the temporaries."""
    operations = outline.operations
    count = vectors + 1 - min(place for _, places, _ in operations for place in (0, *places))
    return {
        "NAMES": tuple(name for name, _, _ in operations),
        "TARGETS": tuple(places[0] % count for _, places, _ in operations),
        "SOURCES": tuple(places[1] % count if len(places) > 1 else vectors for _, places, _ in operations),
        "BITS": tuple(_count_bits(code) for _, _, code in operations),
        "STARTS": tuple(part.start for part in outline.messages),
        "WRITTEN": tuple(place in outline.written_vectors for place in range(count)),
        "N": NUMBERS,
    }


def _count_bits(code: Code | None) -> int:
    return 0 if code is None or code.short_quantizer is None else code.short_quantizer.bits


@kernel
def _sweep(
    vectors: tl.tuple,
    runs: tl.tuple,
    counts: tl.tuple,  # the messages of each run
    factors: tl.tuple,
    size: tl.tensor,
    NAMES: tl.constexpr,  # this and the next four have an item for each operation; Triton 3.4 takes no nested tuples
    TARGETS: tl.constexpr,  # the index of its first operand among the values
    SOURCES: tl.constexpr,  # that of its second operand, or of the zeros
    BITS: tl.constexpr,
    STARTS: tl.constexpr,  # the index of its first run
    WRITTEN: tl.constexpr,  # for each value, whether it is stored
    N: tl.constexpr,
) -> None:
    first, count = locate_tile(size, N)
    offsets = tl.arange(0, N)
    values = (tl.zeros([N], tl.float32),) * len(WRITTEN)
    for place in tl.static_range(len(vectors)):  # the compiler drops a load whose numbers are only overwritten
        values = _replace(values, place, load_tile(vectors[place], first, offsets, count))
    for i in tl.static_range(len(NAMES)):
        target = values[TARGETS[i]]
        source = values[SOURCES[i]]
        if NAMES[i] == "scale":
            target = source * factors[i]
        elif NAMES[i] == "add_":
            target = tl.fma(source, factors[i], target)  # rounded once, as in CPU memory
        elif NAMES[i] == "encode":
            write_blocks(runs[STARTS[i]], target - source, first, size, BITS[i], N)
        elif NAMES[i] == "add_decoded_":
            target = add_messages(
                target, None, runs[STARTS[i]], counts[STARTS[i]], factors[i], first, size, False, BITS[i], N
            )
        elif NAMES[i] == "add_differences_":
            minuend = runs[STARTS[i]]
            target = add_messages(
                target, minuend, runs[STARTS[i] + 1], counts[STARTS[i] + 1], factors[i], first, size, True, BITS[i], N
            )
        else:
            tl.static_assert(NAMES[i] == "copy_" or NAMES[i] == "zero_")
            target = source
        values = _replace(values, TARGETS[i], target)
    tl.debug_barrier()  # another thread may have to read a number that this one overwrites
    for place in tl.static_range(len(vectors)):
        if WRITTEN[place]:
            store_tile(vectors[place], first, offsets, count, values[place])


@kernel
def _replace(values: tl.tuple, PLACE: tl.constexpr, value: tl.tensor) -> tl.tuple:
    """Return a tuple with one item replaced."""
    replaced = ()
    for place in tl.static_range(len(values)):
        replaced += (value if place == PLACE else values[place],)  # type: ignore[assignment]
    return replaced
