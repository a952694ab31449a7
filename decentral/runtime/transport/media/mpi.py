"""Links and collectives over MPI, for ranks that mpirun has started.

Frames are reused, so each buffer gets one persistent MPI request, which is started again for every transfer. Buffers
are identified by their address. MPI moves messages only during its calls, so these links are polled.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from threading import Lock
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.runtime.transport.frame_bound import FrameBound
from decentral.runtime.transport.frames import HEADER_BYTES, Header
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.links import (
    CLOSED,
    LONG_FRAME_BYTES,
    BrokenLinkError,
    Finish,
    Link,
    Wait,
    count_posted,
)
from decentral.runtime.transport.media.mpi_context import MOST_COUNT, MPIContext, describe_bytes, load_mpi
from decentral.runtime.transport.media.mpi_windows import Window

_UNSENT: list[tuple[Any, ...]] = []
"""The requests of closed links with unfinished sends. They are kept for ever, since MPI may still read their frames."""
TAG_STRIDE = 1 << 12
"""Distance between the tags of one run. A run has one tag for each size of its receives."""


class _Receive(NamedTuple):
    """A buffer, and the persistent requests that receive into its parts."""

    buffer: Tensor
    requests: list[Any]
    tag: int


def _split_frame(frame: Tensor, receive_bytes: int) -> list[Tensor]:
    """Return the messages of an exchange's frame. A long receive takes two, so that a payload need not be copied."""
    return [frame[:HEADER_BYTES], frame[HEADER_BYTES:]] if receive_bytes >= LONG_FRAME_BYTES else [frame]


class _CloseNotices:
    """Tells each end of a link when the other has closed it, and after which exchange.

    MPI has no connection that closes, and a rank that has ended waits in MPI_Finalize for all others. Only exchanges
    need these notices: messages and pushes have close frames.
    """

    def __init__(self, comm: Any, neighbor: int, tag: int) -> None:
        # Never freed: the neighbor's notice may arrive in MPI_Finalize, when Python's memory is gone.
        self._our_last = memoryview(load_mpi().Alloc_mem(8)).cast("q")  # the last exchange that this end finished
        self._their_last = memoryview(load_mpi().Alloc_mem(8)).cast("q")
        self._send = partial(comm.Isend, self._our_last, neighbor, tag)
        self._arrival = comm.Irecv(self._their_last, neighbor, tag)
        self._is_closed = False

    def is_dropped(self, exchange: int) -> bool:
        """Return whether an exchange will never finish: this end is closed, or the neighbor closed before it."""
        return self._is_closed or (bool(self._arrival.Test()) and self._their_last[0] < exchange)

    def close(self, last_finished: int) -> None:
        """Send this end's notice, once."""
        if not self._is_closed:
            self._is_closed = True
            self._our_last[0] = last_finished
            for request in filter(None, (self._send(), self._arrival)):
                request.Free()  # MPI completes it all the same


class MPILink(Link):
    """A link over MPI's point-to-point messages.

    Args:
        neighbor: number of the neighbor, which is its rank.
        tag: tag of this run's messages.
        largest: bytes of the receives that are posted ahead, until a frame needs more; 0 to post none ahead.
        window: window for pushes; None to send them as messages.
    """

    name = "MPI"
    needs_polling = True
    sends_parts = True

    def __init__(
        self, mpi_context: MPIContext, neighbor: int, tag: int, largest: int = 0, window: Window | None = None
    ) -> None:
        self._window = window
        self._context = mpi_context
        self._neighbor = neighbor
        self._tag = tag
        self._incoming = FrameBound(largest)
        self._outgoing = FrameBound(largest)
        self._is_bounded = largest > 0
        # How many tags frames choose from by their size. It is odd, since all sizes are multiples of 8.
        self._size_tags = (mpi_context.largest_tag // TAG_STRIDE - 2) | 1
        self._sends: dict[tuple[int, int], Any] = {}  # persistent requests, by the frame's address and tag
        self._polled_sends: dict[int, Any] = {}  # persistent requests of `start_send`, by the frame's address
        self._single_sends: list[Any] = []  # requests of `start_exchange_of_parts` that may be unfinished
        self._receives: dict[int, _Receive] = {}  # by the buffer's address
        self._free: dict[tuple[int, int], list[int]] = {}  # by size and tag, buffers that nothing is received into
        self._ahead: deque[int] = deque()  # buffers posted before their exchange began
        self._active: set[int] = set()  # buffers that MPI may write to
        self._posted: deque[int] = deque()  # buffers that wait for single messages
        self._depth = 1  # how many buffers `poll` keeps posted
        self._last_started = 0  # exchanges are counted from 1
        self._last_finished = 0
        self._notices = _CloseNotices(mpi_context.close_comm, neighbor, tag)
        # A lane of trees closes the links of the other lanes, and MPI forbids that two threads use one request.
        self._using_requests = Lock()
        self._is_closing = False

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        sends = []
        if outgoing is not None:
            size = outgoing.numel()
            self._outgoing.fit(size)
            tag = self._choose_tag(self._outgoing, size)
            with self._context.translate_errors():
                sends = [self._send(part, tag) for part in _split_frame(outgoing, max(size, self._outgoing.nbytes))]
        return self._await_frame(sends, incoming, overlapped)

    def start_exchange_of_parts(self, header: Header, body: Tensor, incoming: int) -> Finish:
        self._outgoing.fit(header.frame_bytes)
        tag = self._choose_tag(self._outgoing, header.frame_bytes)
        parts = header.pack(), describe_bytes(body)
        with self._context.translate_errors():  # a persistent request would keep the body's memory for ever
            sends = [self._context.comm.Isend(part, self._neighbor, tag) for part in parts]
        self._single_sends = [*filter(None, self._single_sends), *sends]  # a complete request is false
        return self._await_frame(sends, incoming, overlapped=False)

    def _await_frame(self, sends: Sequence[Any], incoming: int, overlapped: bool) -> Finish:
        """Begin to receive in an exchange whose sends have begun.

        Keep that order. A long message waits for the receiver's consent, and a neighbor that got this end's consent
        before its request would queue its own consent behind its data.
        """
        requests = [*sends]
        address = None
        if self._incoming.fit(incoming):
            self._ahead.clear()  # these receives are too small now; they stay active until the link is closed
        if incoming:
            with self._context.translate_errors():
                address = self._ahead.popleft() if self._ahead else self._receive_frame(incoming)
            requests += self._receives[address].requests
        if overlapped:
            self._context.overlap(+1)
        self._last_started += 1
        return partial(self._finish, self._last_started, requests, address, incoming, overlapped)

    def deepen(self, size: int, depth: int) -> None:
        self._depth = count_posted(size, depth)

    def send(self, frame: Tensor) -> Wait:
        with self._context.translate_errors():
            request = self._send(frame, self._tag)
        self._context.overlap(+1)
        return partial(self._wait_until_sent, request)

    def _wait_until_sent(self, request: Any, timeout_s: float) -> None:
        self._context.overlap(-1)
        self._context.wait([request], timeout_s)

    def send_aside(self, numbers: Tensor) -> Wait:
        return self._begin_aside(self._context.comm.Isend, numbers)

    def receive_aside(self, numbers: Tensor) -> Wait:
        return self._begin_aside(self._context.comm.Irecv, numbers)

    def _begin_aside(self, begin: Callable[..., Any], numbers: Tensor) -> Wait:
        with self._use_requests(), self._context.translate_errors():
            request = begin(describe_bytes(numbers), self._neighbor, self._tag)
            self._single_sends = [*filter(None, self._single_sends), request]  # it keeps the tensor's memory
            self._last_started += 1
        return partial(self._finish_aside, request)

    def _finish_aside(self, request: Any, timeout_s: float) -> None:
        # Both ends count the same transfers. A neighbor that has closed with fewer will not complete this one.
        with self._use_requests():
            self._context.wait(
                [request], timeout_s, lambda: self._is_closing or self._notices.is_dropped(self._last_started)
            )
            self._last_finished += 1

    @contextmanager
    def _use_requests(self) -> Iterator[None]:
        """Keep `close` waiting within the context; raise BrokenLinkError if it has been called."""
        with self._using_requests:
            if self._is_closing:
                raise BrokenLinkError(CLOSED)
            yield

    @property
    def supports_pushes(self) -> bool:
        return self._context.is_thread_safe()

    def window(self, size: int) -> Window | None:
        return self._window if self._window is not None and size <= self._window.largest else None

    def start_send(self, frame: Tensor) -> None:
        address = frame.data_ptr()
        with self._context.translate_errors():
            if address not in self._polled_sends:
                # Synchronous, so that frames for a neighbor that accepts none do not pile up in MPI's own memory.
                request = self._context.comm.Ssend_init(describe_bytes(frame), self._neighbor, self._tag)
                self._polled_sends[address] = request
            self._polled_sends[address].Start()

    def is_sent(self, frame: Tensor) -> bool:
        with self._context.translate_errors():
            return bool(self._polled_sends[frame.data_ptr()].Test())

    def poll(self, size: int) -> Tensor | None:
        self._incoming = FrameBound(0)  # so that `release` posts no receive for an exchange
        with self._context.translate_errors():
            while len(self._posted) < self._depth:
                self._posted.append(self._receive(size, self._tag))
            buffer, (request,), _ = self._receives[self._posted[0]]
            if not request.Test():
                return None
        self._active.discard(self._posted.popleft())
        return buffer

    def _choose_tag(self, bound: FrameBound, size: int) -> int:
        # Open MPI writes a long message beyond the end of a short buffer, so frames of other sizes have other tags.
        size_class = bound.growths if self._is_bounded else 1 + size % self._size_tags
        return self._tag + size_class * TAG_STRIDE

    def _send(self, frame: Tensor, tag: int) -> Any:
        key = frame.data_ptr(), tag
        if key not in self._sends:
            self._sends[key] = self._context.comm.Send_init(describe_bytes(frame), self._neighbor, tag)
        self._sends[key].Start()
        return self._sends[key]

    def _receive_frame(self, size: int) -> int:
        """Post the receive for a frame of an exchange, and return its buffer's address."""
        return self._receive(max(size, self._incoming.nbytes), self._choose_tag(self._incoming, size), in_parts=True)

    def _receive(self, size: int, tag: int, in_parts: bool = False) -> int:
        """Post a receive into a free or new buffer of `size` bytes, and return the buffer's address."""
        free = self._free.setdefault((size, tag), [])
        if not free:
            buffer = torch.zeros(size, dtype=torch.uint8, device="cpu")
            parts = _split_frame(buffer, size) if in_parts else [buffer]
            requests = [self._context.comm.Recv_init(describe_bytes(part), self._neighbor, tag) for part in parts]
            self._receives[buffer.data_ptr()] = _Receive(buffer, requests, tag)
            free.append(buffer.data_ptr())
        address = free.pop()
        for request in self._receives[address].requests:
            request.Start()
        self._active.add(address)
        return address

    def _finish(
        self, exchange: int, requests: Sequence[Any], address: int | None, size: int, overlapped: bool, timeout_s: float
    ) -> Tensor | None:
        if overlapped:
            self._context.overlap(-1)
        self._context.wait(requests, timeout_s, partial(self._notices.is_dropped, exchange))
        self._last_finished = max(self._last_finished, exchange)
        if address is None:
            return None
        self._active.discard(address)
        return self._receives[address].buffer[:size]

    def release_and_pause(self, frame: Tensor) -> None:
        address = frame.data_ptr()
        buffer, _, tag = self._receives[address]
        self._free[buffer.numel(), tag].append(address)

    def release(self, frame: Tensor) -> None:
        self.release_and_pause(frame)
        if self._incoming.nbytes:
            self._ahead.append(self._receive_frame(self._incoming.nbytes))

    def close(self) -> None:
        self._is_closing = True  # which ends the wait of a lane
        # The neighbor may be gone.
        with self._using_requests, suppress(BrokenLinkError), self._context.translate_errors():
            for address in self._active:
                for request in self._receives[address].requests:
                    request.Cancel()
                    request.Wait()
            sends = *self._sends.values(), *self._polled_sends.values(), *self._single_sends
            if not all(request.Test() for request in sends):
                _UNSENT.append(sends)  # MPI may still read these frames, if a neighbor ended before it received them
            self._notices.close(self._last_finished)
        self._sends.clear()
        self._polled_sends.clear()
        self._single_sends.clear()
        self._receives.clear()
        self._active.clear()  # a link may be closed twice


class MPIGroup(WorldGroup):
    """A process group of all ranks, or of some, over MPI's nonblocking collectives.

    Args:
        ranks: ascending ranks, all of which create this group at about the same time; None for all.
    """

    name = "MPI"

    def __init__(self, mpi_context: MPIContext, ranks: Sequence[int] | None = None) -> None:
        self._context = mpi_context
        self._created_comm = None if ranks is None else mpi_context.create_communicator(ranks)
        self._comm = self._created_comm or mpi_context.comm

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        parts = torch.split(x.view(-1), MOST_COUNT) if x.numel() > MOST_COUNT else (x,)
        for part in parts:
            self._perform(partial(self._comm.Iallreduce, load_mpi().IN_PLACE, part.numpy()), timeout_s)

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        rows = own.new_empty((self._comm.size, *own.shape)) if out is None else out
        self._perform(partial(self._comm.Iallgather, describe_bytes(own), describe_bytes(rows, len(rows))), timeout_s)
        return rows

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        self._perform(partial(self._comm.Ibcast, describe_bytes(x)), timeout_s)

    def _perform(self, begin: Callable[[], Any], timeout_s: float) -> None:
        with self._context.translate_errors():
            request = begin()
        self._context.wait([request], timeout_s)

    def close(self) -> None:
        """Free the communicator, if the group has created one."""
        if self._created_comm is not None:
            with suppress(BrokenLinkError), self._context.translate_errors():
                self._created_comm.Free()
            self._created_comm = None
