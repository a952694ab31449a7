"""Finds races between the streams of a GPU on a machine without one.

Tensors in main memory stand for a GPU's. Torch's operations belong to the stream that is current in their thread, and
NCCL's transfers to a stream of their group. A vector clock for each stream says how much of each other's work it has
waited for: two accesses to the same bytes, one of which writes, race unless the later one's stream has waited for the
earlier one. NVIDIA's compute-sanitizer and torch.cuda._sanitizer do the same where there is a GPU.
"""

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor
from torch.distributed import Store
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from decentral.interface.peer import LossAndGradient
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.runtime.transport.groups.collectives import GlooGroup
from decentral.runtime.transport.media.gloo import create_gloo_group
from decentral.runtime.transport.media.process_group_links import Backend
from tests.primitives.definitions import use_definitions

Clock = dict[str, int]
"""By stream, the number of its last access that was waited for."""
HOST, COMPUTE, SIDE = "host", "compute", "side"
LATE = 0.5
"""Share of an event's queries that find it not yet reached."""

_current = threading.local()


class Span(NamedTuple):
    """Bytes of one storage."""

    storage: int
    start: int
    end: int


class Access(NamedTuple):
    writes: bool
    stream: str
    number: int
    span: Span
    operation: str


@dataclass
class WatchedGPU:
    """The GPU of one rank, which is a thread.

    Attributes:
        races: descriptions of unordered accesses.
        host_reads: how often the host waited for a value.
    """

    seed: int
    races: list[str] = field(default_factory=list)
    host_reads: int = 0
    stream: str = COMPUTE
    pinned: set[int] = field(default_factory=set)  # storages of host memory
    _clocks: dict[str, Clock] = field(default_factory=lambda: {HOST: {}, COMPUTE: {}, SIDE: {}})
    # By storage, the last access of each kind, stream and span: what races with an earlier one races with it too.
    _accesses: dict[int, dict[tuple[bool, str, Span], Access]] = field(default_factory=dict)
    _count: int = 0

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)

    def clock(self, stream: str) -> Clock:
        return self._clocks.setdefault(stream, {})

    def wait(self, stream: str, clock: Clock) -> None:
        """Let the later work of a stream wait for what a clock has seen."""
        own = self.clock(stream)
        own.update({other: number for other, number in clock.items() if number > own.get(other, 0)})

    def access(self, operation: str, reads: Iterable[Span], writes: Iterable[Span], stream: str | None = None) -> None:
        """Record one operation, and its races with earlier ones."""
        stream = stream or self.stream
        self.wait(stream, self.clock(HOST))  # work begins after the host has begun it
        self._count += 1
        self.clock(stream)[stream] = self._count
        for kind, spans in ((False, reads), (True, writes)):
            for span in spans:
                self._add(Access(kind, stream, self._count, span, operation))

    def _add(self, access: Access) -> None:
        seen, clock = self._accesses.setdefault(access.span.storage, {}), self.clock(access.stream)
        for other in seen.values():
            overlaps = other.span.start < access.span.end and access.span.start < other.span.end
            if overlaps and (access.writes or other.writes) and other.number > clock.get(other.stream, 0):
                self.races.append(f"{access.operation} on {access.stream}, {other.operation} on {other.stream}")
        seen[access.writes, access.stream, access.span] = access

    def reuse(self, storage: int, operation: str) -> None:
        """Forget a storage that torch's allocator gives away again: to the same stream, without waiting for others."""
        clock = self.clock(self.stream)
        for other in self._accesses.pop(storage, {}).values():
            is_known_to_torch = storage in self.pinned or other.stream.startswith("nccl")  # it waits for these
            if not is_known_to_torch and other.number > clock.get(other.stream, 0):
                self.races.append(f"memory reused by {operation} on {self.stream}, {other.operation} on {other.stream}")
        self.pinned.discard(storage)


def gpu() -> WatchedGPU:
    """The GPU of this thread's rank."""
    found: WatchedGPU = _current.gpu
    return found


def spans_of(values: object) -> list[Span]:
    """The bytes of all tensors in some values."""
    if isinstance(values, list | tuple):
        return [span for value in values for span in spans_of(value)]
    if not isinstance(values, Tensor) or values.is_meta or not values.numel():
        return []
    start, size = values.storage_offset(), values.element_size()
    steps = sum((length - 1) * stride for length, stride in zip(values.shape, values.stride(), strict=True))
    return [Span(values.untyped_storage().data_ptr(), start * size, (start + 1 + steps) * size)]


@cache
def read_schema(operation: Any) -> tuple[list[str], set[str], bool]:
    """Return the names of an operation's arguments, those that it writes, and whether it returns a view."""
    arguments, results = operation._schema.arguments, operation._schema.returns
    written = {argument.name for argument in arguments if argument.alias_info and argument.alias_info.is_write}
    is_view = any(result.alias_info and not result.alias_info.is_write for result in results)
    return [argument.name for argument in arguments], written, is_view


class WatchOperations(TorchDispatchMode):
    """Records what torch's operations read and write, by their schemas."""

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        own, keywords = gpu(), kwargs or {}
        names, written, is_view = read_schema(func)
        given = {name: spans_of(value) for name, value in (*zip(names, args, strict=False), *keywords.items())}
        writes = [span for name in written for span in given.get(name, ())]
        used = [span for spans in given.values() for span in spans]
        reads = [] if is_view else [span for span in used if span not in writes]
        known = {span.storage for span in used}
        result = func(*args, **keywords)
        name = func.__name__
        own.host_reads += func.overloadpacket in (torch.ops.aten._local_scalar_dense, torch.ops.aten.equal)
        for span in spans_of(result):
            if span.storage not in known:
                own.reuse(span.storage, name)
                writes.append(span)
        if reads or writes:
            is_on_host = {span.storage for span in reads + writes} <= own.pinned
            own.access(name, reads, writes, HOST if is_on_host else None)
        return result


class Stream:
    """As much of torch.cuda.Stream as is used."""

    def __init__(self, name: str) -> None:
        self.name = name

    def wait_stream(self, other: "Stream") -> None:
        gpu().wait(self.name, gpu().clock(other.name))

    def wait_event(self, event: "Event") -> None:
        gpu().wait(self.name, event.clock)


class Event:
    """As much of torch.cuda.Event as is used; work is often not done yet when the host asks."""

    clock: Clock

    def record(self, stream: Stream) -> None:
        self.clock = dict(gpu().clock(stream.name))

    def query(self) -> bool:
        if not hasattr(_current, "gpu"):  # the thread that keeps deadlines: what it sees orders nothing
            return True
        if gpu().random.random() < LATE:
            return False
        gpu().wait(HOST, self.clock)
        return True


@contextmanager
def use_stream(stream: Stream) -> Iterator[None]:
    """As torch.cuda.stream."""
    own = gpu()
    before, own.stream = own.stream, stream.name
    try:
        yield
    finally:
        own.stream = before


class WatchedCommStream(CommStream):
    """The product's stream, with memory of the host."""

    device_type = "cpu"

    def __init__(self) -> None:
        self._gpu: Any = None
        self._stream: Any = Stream(SIDE)

    def allocate(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8)

    def allocate_host(self, size: int) -> Tensor:
        memory = torch.zeros(size, dtype=torch.uint8)
        gpu().pinned.add(memory.untyped_storage().data_ptr())
        return memory


class Work:
    """A transfer that has begun; waiting for it lets the current stream wait, not the host."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def wait(self) -> None:
        gpu().wait(gpu().stream, self._clock)


class WatchedGroup:
    """What ProcessGroupNCCL does with streams, over gloo: its own waits for the current one, and then transfers."""

    supports_coalescing = True

    def __init__(self, device: Any, store: Store, rank: int, size: int, connect_s: float) -> None:
        self._group = create_gloo_group(store, rank, size, device, connect_s)
        self._name = f"nccl {id(self)}"
        self._begun: list[tuple[Callable[..., Any], list[Tensor], int, bool]] = []

    def _start_coalescing(self) -> None:
        self._begun = []

    def recv(self, tensors: list[Tensor], other: int, tag: int) -> None:
        self._begin(self._group.recv, tensors, other, True)

    def send(self, tensors: list[Tensor], other: int, tag: int) -> None:
        self._begin(self._group.send, tensors, other, False)

    def _begin(self, transfer: Callable[..., Any], tensors: list[Tensor], other: int, writes: bool) -> None:
        gpu().wait(self._name, gpu().clock(gpu().stream))
        self._begun.append((transfer, tensors, other, writes))

    def _end_coalescing(self) -> Work:
        for pending in [transfer(tensors, other, 0) for transfer, tensors, other, _ in self._begun]:
            pending.wait()
        for transfer, tensors, _, writes in self._begun:
            spans = spans_of(tensors)
            gpu().access(transfer.__name__, [] if writes else spans, spans if writes else [], self._name)
        return Work(dict(gpu().clock(self._name)))

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work:
        gpu().wait(self._name, gpu().clock(gpu().stream))
        self._group.allreduce(tensors, options).wait()
        gpu().access("allreduce", [], spans_of(tensors), self._name)
        return Work(dict(gpu().clock(self._name)))

    def allgather(self, outputs: list[list[Tensor]], tensors: list[Tensor], options: Any) -> Work:
        gpu().wait(self._name, gpu().clock(gpu().stream))
        with _disable_current_modes():
            self._group.allgather(outputs, tensors, options).wait()
        gpu().access("allgather", spans_of(tensors), spans_of(outputs), self._name)
        return Work(dict(gpu().clock(self._name)))

    def abort(self) -> None:
        """Nothing: gloo groups end with their last reference."""

    shutdown = abort


def build_backend(device: Any) -> Backend:
    """The backend of colored links on a watched GPU; `device` is gloo's."""
    return Backend("NCCL", partial(WatchedGroup, device), WatchedCommStream())


def watch_gradient(gradient: GradientFunction) -> GradientFunction:
    """The same function, as one operation on the GPU."""

    def watched(at: Tensor, *computation: object) -> LossAndGradient:
        with _disable_current_modes():
            answer = gradient(at, *computation)
        made = spans_of(answer.gradient)
        for span in made:
            gpu().reuse(span.storage, "gradient")
        gpu().access("gradient", spans_of(at), made)
        return answer

    return watched


def _perform_unwatched(group: GlooGroup, *args: Any) -> None:
    """Perform a collective operation of the host: gloo's threads cannot call the dispatch mode."""
    with _disable_current_modes():
        _perform(group, *args)


_perform = GlooGroup._perform


@contextmanager
def pretend_gpu() -> Iterator[None]:
    """Let tensors in main memory pass for a GPU's: no compiled sums, and streams of this module."""
    with pytest.MonkeyPatch.context() as patch:
        use_definitions(patch)
        patch.setattr(GlooGroup, "_perform", _perform_unwatched)
        patch.setattr(torch.cuda, "Event", Event)
        patch.setattr(torch.cuda, "stream", use_stream)
        patch.setattr(torch.cuda, "current_stream", lambda _: Stream(gpu().stream))
        yield


@contextmanager
def on_watched_gpu(seed: int) -> Iterator[WatchedGPU]:
    """Give this thread a GPU, and record all that is done on it."""
    _current.gpu = WatchedGPU(seed)
    with WatchOperations():
        yield _current.gpu
