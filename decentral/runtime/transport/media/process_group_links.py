"""Links over two-rank process groups that are used in one global order of edges, so that NCCL cannot deadlock.

Several communicators on one GPU need an order that all ranks agree on. The edges are colored so that those of one color
are a matching, and every rank performs its exchanges color by color, all transfers over an edge as one operation: one
direction, or both. Then no rank waits forever: consider the first unfinished operation in the order (exchange, color).
Both ends of its edge know of it from their rows of the mixing matrix, and have finished everything before it. So both
perform it, and it completes. The edges of one color run at once.

The host does not wait: transfers run on a stream of their own, and the computation's stream waits for an event in it.
Headers are copied to the host after the transfer and checked when they have arrived, a round or two later, so a
refused frame may have been used by then. A `TransferWatch` keeps the deadlines.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions  # type: ignore[attr-defined]

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import HEADER_BYTES, FrameError, Header, check_header, payload_views
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.runtime.transport.gpu.transfer_watch import Transfer
from decentral.runtime.transport.groups.collectives import ProcessGroup
from decentral.runtime.transport.link_errors import LinkErrors, describe_error
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError, Finish, FramePool, Link

MakeGroup = Callable[[Store, int, int, float], Any]
"""`make_group(store, rank, size, connect_s)` creates a process group outside torch's global registry."""

_CLOSING_S = 5.0


class Backend(NamedTuple):
    """What creates the process groups of links between GPUs: NCCL, or gloo as its stand-in in tests."""

    name: str
    make_group: MakeGroup
    stream: CommStream  # on which this node's transfers run
    memory_id: str | None = None  # the UUID of this node's GPU; the two ends of an edge must have different ones


class StreamFramePool(FramePool):
    """Outgoing frames in GPU memory, which are written on the stream that also sends them."""

    def __init__(self, stream: CommStream) -> None:
        super().__init__()
        self._stream = stream

    def _allocate(self, size: int) -> Tensor:
        return self._stream.allocate(size)

    def write_frame(self, frame: Tensor, header: Header, payload: Payload) -> None:
        host_header = self._stream.allocate_host(HEADER_BYTES)
        host_header.copy_(torch.frombuffer(bytearray(header.pack()), dtype=torch.uint8))
        with self._stream.activate():
            frame[:HEADER_BYTES].copy_(host_header, non_blocking=True)
            for view, tensor in zip(payload_views(frame, payload), payload, strict=True):
                view.copy_(tensor, non_blocking=True)


class _Unchecked(NamedTuple):
    """A collected exchange whose transfer may be unfinished, so that its header is not checked yet."""

    transfer: Transfer
    header: tuple[Tensor, Header] | None  # received and expected header; None if no frame was received


class ProcessGroupLink(Link):
    """A link over a process group of two ranks. All nodes must use such links in the same order of edges.

    Args:
        backend: backend of this node.
        store: store in which the two ends find each other, under a prefix for this edge and epoch.
        end: 0 at the lower-numbered node, 1 at the other.
        connect_s: seconds to connect, a first small exchange included.
        timeout_s: seconds that one exchange may take.
    """

    supports_messages = False  # NCCL receives only from a named source

    def __init__(self, backend: Backend, store: Store, end: int, connect_s: float, timeout_s: float) -> None:
        self.name = backend.name
        self._stream = backend.stream
        self._other = 1 - end
        self._timeout_s = timeout_s
        self._group = backend.make_group(store, end, 2, connect_s)
        self._buffers = StreamFramePool(backend.stream)
        self._headers: dict[int, tuple[Transfer, Tensor]] = {}  # by a received frame's address: its header on the host
        self._unchecked: deque[_Unchecked] = deque()
        self._broken = False
        self._shake_hands(connect_s)

    def _shake_hands(self, connect_s: float) -> None:
        """Create the communicator by its first operation now, in this edge's turn in the global order."""
        transfer = self._transfer(self._stream.allocate(1), self._stream.allocate(1), connect_s)
        if not transfer.wait(connect_s):
            self._broken = True
            raise BrokenLinkError(NO_ANSWER)

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  transfers always overlap
        if not incoming:
            return partial(self._finish, self._transfer(outgoing, None, self._timeout_s), None)
        frame = self._buffers.acquire(incoming)
        header = self._stream.allocate_host(min(HEADER_BYTES, incoming))
        transfer = self._transfer(outgoing, frame, self._timeout_s, header)
        self._headers[frame.data_ptr()] = transfer, header
        return partial(self._finish, transfer, frame)

    def _transfer(
        self, outgoing: Tensor | None, incoming: Tensor | None, timeout_s: float, header: Tensor | None = None
    ) -> Transfer:
        """Queue the send and the receive on the stream, and then a copy of the received header into `header`."""
        try:
            with self._stream.activate():
                for work in _start_transfers(self._group, outgoing, incoming, self._other):
                    self._stream.wait_for_work(work, timeout_s)
                if header is not None and incoming is not None:
                    header.copy_(incoming[:HEADER_BYTES], non_blocking=True)
        except RuntimeError as error:
            self._broken = True
            raise BrokenLinkError(describe_error(error)) from error
        self.last_transfer = Transfer(self._stream.record_event())
        return self.last_transfer

    def _finish(self, transfer: Transfer, incoming: Tensor | None, timeout_s: float) -> Tensor | None:  # noqa: ARG002  the host does not wait here
        self._stream.make_compute_wait(transfer.done)
        if incoming is None:
            self._unchecked.append(_Unchecked(transfer, None))
        return incoming

    def check(self, frame: Tensor, expected: Header) -> None:
        transfer, header = self._headers.pop(frame.data_ptr())
        self._unchecked.append(_Unchecked(transfer, (header, expected)))
        self.check_arrived_headers()

    def check_arrived_headers(self) -> None:
        while self._unchecked and self._unchecked[0].transfer.done.query():
            _, headers = self._unchecked.popleft()
            if headers is None:
                continue
            header, expected = headers
            try:
                check_header(header.numpy().tobytes(), expected)
            except FrameError as error:
                raise FrameError(f"{error} (in the frame of round {expected.round})") from error

    def release(self, frame: Tensor) -> None:
        self._buffers.release(frame)

    def close(self) -> None:
        close_group(self._group, self._broken or _is_abandoned(self.last_transfer))
        self._group = None
        self._buffers.close()
        self._headers.clear()
        self._unchecked.clear()


class StreamGroup(ProcessGroup):
    """A process group that sums and gathers on the backend's stream; `make` creates torch's group at the first use."""

    def __init__(self, backend: Backend, make: Callable[[], Any]) -> None:
        self.name = backend.name
        self.device_type = backend.stream.device_type
        self.stream = backend.stream
        self._make = make
        self._group: Any = None
        self._broken = False

    def connect(self) -> None:
        with LinkErrors():
            self._group = self._group or self._make()

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        self._perform(AllreduceOptions(), timeout_s, lambda options: self._group.allreduce([x], options))

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor) -> None:
        """Write `own: (k,)` of every rank to `out: (ranks, k)`; both tensors are in the stream's memory."""
        self._perform(AllgatherOptions(), timeout_s, lambda options: self._group.allgather([[*out]], [own], options))

    def _perform(self, options: Any, timeout_s: float, begin: Callable[[Any], Any]) -> None:
        # The options get no timeout: torch would count it from now, and not from the end of the previous transfer.
        try:
            self.connect()
            with self.stream.activate():
                self.stream.wait_for_work(begin(options), timeout_s)
        except (RuntimeError, BrokenLinkError) as error:
            self._broken = True
            raise BrokenLinkError(describe_error(error)) from error
        self.last_transfer = Transfer(self.stream.record_event())
        self.stream.make_compute_wait(self.last_transfer.done)

    def close(self) -> None:
        close_group(self._group, self._broken or _is_abandoned(self.last_transfer))
        self._group = None
        self.last_transfer = None


def _is_abandoned(transfer: Transfer | None) -> bool:
    return transfer is not None and transfer.is_abandoned


def _start_transfers(group: Any, outgoing: Tensor | None, incoming: Tensor | None, other: int) -> list[Any]:
    """Begin to send, to receive, or both, as one operation if the backend can; return the work to wait for."""
    coalesces = group.supports_coalescing
    if coalesces:
        group._start_coalescing()
    works = []
    if incoming is not None:
        works.append(group.recv([incoming], other, 0))
    if outgoing is not None:
        works.append(group.send([outgoing], other, 0))
    return [group._end_coalescing()] if coalesces else works


def close_group(group: Any, broken: bool) -> None:
    """Close a process group; abort a broken one, which would never end by itself.

    Aborting may wait for ever for the lost neighbor. It runs in a thread, so the process can still report that.
    """
    if group is None:
        return
    thread = Thread(target=_end_group, args=(group, broken), name="decentral-close", daemon=True)
    thread.start()
    thread.join(_CLOSING_S)


def _end_group(group: Any, broken: bool) -> None:
    with suppress(RuntimeError, AttributeError):  # gloo groups end with their last reference
        if broken:
            group.abort()
        else:
            group.shutdown()
