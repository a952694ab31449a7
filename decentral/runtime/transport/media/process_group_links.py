"""Links between GPUs. All links of a run share one communicator of NCCL, in which only neighbors send to each other.

A link only queues its send and its receive. `Communicator.launch` begins all that are queued as one group. A
node's groups run one after the other, and all nodes launch their exchanges in the same order. So no node waits for
ever: both ends of each transfer in the first unfinished group have finished all earlier groups, and so perform it.

The transfers of a group do not all run at once. Each channel of NCCL runs them in batches, one after the other, and
since NCCL 2.28.7 a batch holds only peers from one block of 8 in NCCL's list of all ranks. So an exchange with many
neighbors takes several turns, which costs time if the links, and not the uplink, are the limit.

A communicator for each link would take GPU memory, a CUDA stream and a spinning thread. The shared one connects only
the pairs that send.

The host does not wait: transfers run on a stream of their own, and the computation's stream waits for an event in it.
Headers are copied to the host after the transfer and checked when they have arrived, a round or two later, so a
refused frame may have been used by then. A `TransferWatch` keeps the deadlines.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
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
    memory_id: str | None = None  # the UUID of this node's GPU; NCCL refuses two ranks on one GPU


class StreamFramePool(FramePool):
    """Frames in GPU memory, which are written on the stream that also sends them."""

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


@dataclass(slots=True)
class _Exchange:
    """What one link sends and receives in one exchange."""

    neighbor: int
    outgoing: Tensor | None
    incoming: Tensor | None
    header: Tensor | None = None  # on the host, where the incoming frame's header is copied
    transfer: Transfer | None = None  # of its group, once that is launched

    @property
    def nbytes(self) -> int:
        """The bytes in each direction that is used."""
        return max((frame.nbytes for frame in (self.outgoing, self.incoming) if frame is not None), default=0)


class Communicator:
    """The process group that carries all links of a node. All members create it together.

    Args:
        store: in which the members find each other, under a prefix for this run.
        members: the nodes of the group, in the order of their ranks in it.
        connect_s: seconds to connect.

    Attributes:
        frame_pool: has the frames that the links send and receive.
        queued: the exchanges that the next `launch` begins.
    """

    def __init__(self, backend: Backend, store: Store, node: int, members: Sequence[int], connect_s: float) -> None:
        self.name = backend.name
        self.stream = backend.stream
        self.frame_pool = StreamFramePool(backend.stream)
        self.queued: list[_Exchange] = []
        self._ranks = {member: rank for rank, member in enumerate(members)}
        self._group = backend.make_group(store, self._ranks[node], len(members), connect_s)
        self._last_transfer: Transfer | None = None
        self._broken = False

    def shake_hands(self, neighbors: Collection[int], timeout_s: float) -> None:
        """Exchange a byte with each neighbor; raises BrokenLinkError.

        NCCL connects two ranks at their first transfer, and blocks the host meanwhile. That must not happen in a step.
        """
        self.queued += [_Exchange(other, self.stream.allocate(1), self.stream.allocate(1)) for other in neighbors]
        if neighbors and not self.launch(timeout_s).wait(timeout_s):
            self._broken = True
            raise BrokenLinkError(NO_ANSWER)

    def launch(self, timeout_s: float) -> Transfer:
        """Begin the queued exchanges as one group on the stream, followed by the copies of their headers to the host.

        Args:
            timeout_s: for a backend that blocks the host, which NCCL does not.

        Raises:
            BrokenLinkError: the backend has failed.
        """
        exchanges = self.queued
        self.queued = []
        try:
            with self.stream.activate():
                for work in self._start_transfers(exchanges):
                    self.stream.wait_for_work(work, timeout_s)
                for exchange in exchanges:
                    if exchange.header is not None and exchange.incoming is not None:
                        exchange.header.copy_(exchange.incoming[:HEADER_BYTES], non_blocking=True)
        except RuntimeError as error:
            self._broken = True
            raise BrokenLinkError(describe_error(error)) from error
        self._last_transfer = Transfer(self.stream.record_event())
        for exchange in exchanges:
            exchange.transfer = self._last_transfer
        return self._last_transfer

    def _start_transfers(self, exchanges: Sequence[_Exchange]) -> list[Any]:
        """Begin all sends and receives, as one operation if the backend can; return the work to wait for."""
        group = self._group
        # Outside of a group, torch would make a further communicator for the pair.
        coalesces = group.supports_coalescing
        if coalesces:
            group._start_coalescing()
        works = []
        for exchange in exchanges:
            if exchange.incoming is not None:
                works.append(group.recv([exchange.incoming], self._ranks[exchange.neighbor], 0))
            if exchange.outgoing is not None:
                works.append(group.send([exchange.outgoing], self._ranks[exchange.neighbor], 0))
        return [group._end_coalescing()] if coalesces else works

    def close(self) -> None:
        """Close the process group, and drop the queued exchanges."""
        close_group(self._group, self._broken or _is_abandoned(self._last_transfer))
        self._group = None
        self.queued.clear()


class ProcessGroupLink(Link):
    """The link to one neighbor in a communicator. An exchange begins when the communicator launches it."""

    supports_messages = False  # NCCL receives only from a named source

    def __init__(self, communicator: Communicator, neighbor: int) -> None:
        self.name = communicator.name
        self._communicator = communicator
        self._neighbor = neighbor
        self._received: dict[int, _Exchange] = {}  # by the address of the incoming frame, until `check`
        self._unchecked: deque[tuple[Transfer, Tensor, Header]] = deque()  # with the received and the expected header

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  transfers always overlap
        communicator = self._communicator
        exchange = _Exchange(self._neighbor, outgoing, None)
        if incoming:
            exchange.incoming = communicator.frame_pool.acquire(incoming)
            exchange.header = communicator.stream.allocate_host(min(HEADER_BYTES, incoming))
            self._received[exchange.incoming.data_ptr()] = exchange
        communicator.queued.append(exchange)
        return partial(self._finish, exchange)

    def _finish(self, exchange: _Exchange, timeout_s: float) -> Tensor | None:
        transfer = exchange.transfer or self._communicator.launch(timeout_s)
        self._communicator.stream.make_compute_wait(transfer.done)
        return exchange.incoming

    def check(self, frame: Tensor, expected: Header) -> None:
        exchange = self._received.pop(frame.data_ptr())
        assert exchange.transfer is not None
        assert exchange.header is not None
        self._unchecked.append((exchange.transfer, exchange.header, expected))
        self.check_arrived_headers()

    def check_arrived_headers(self) -> None:
        while self._unchecked and self._unchecked[0][0].done.query():
            _, header, expected = self._unchecked.popleft()
            try:
                check_header(header.numpy().tobytes(), expected)
            except FrameError as error:
                raise FrameError(f"{error} (in the frame of round {expected.round})") from error

    def release(self, frame: Tensor) -> None:
        self._communicator.frame_pool.release(frame)

    def close(self) -> None:
        self._received.clear()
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
