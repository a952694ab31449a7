"""Frames that arrive at any time over all links of one node; messages and pushes differ only in how they queue them.

Each link has a reader, a thread that sleeps in the link until a frame arrives, and checks it. So a waiting node takes
no CPU time, and two nodes that send to each other at once both find a reader at the other end. Links that can only be
polled (MPI moves messages only during its calls) have none.

A node that leaves sends a close frame on each link, which ends the reading at the other end. It contains the round that
the node would begin next, or 0 after an error. A link that breaks without one means that the neighbor has failed.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from threading import Event, Thread
from time import monotonic
from typing import NamedTuple
from zlib import crc32

from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import (
    HEADER_BYTES,
    FrameError,
    Header,
    check_fields,
    payload_bytes,
    payload_views,
    read_header,
    read_header_bytes,
)
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link, WrongSizeError
from decentral.runtime.transport.neighbors import Neighbors, Operation

CLOSE_SIGNATURE = crc32(b"farewell")
"""Signature of the close frame, which has no payload and is a link's last frame."""

FAILED_CLOSE_TIMEOUT_S = 2.0
"""Seconds that a node waits for its neighbors' close frames after an error."""
RECHECK_INTERVAL_S = 0.05
"""Seconds after which a waiting node checks again whether to go on waiting."""
POLL_INTERVALS_S = 1e-4, 1e-3
"""First and longest pause between two polls of links that have no readers."""


@dataclass(slots=True, eq=False)
class Connection:
    """One link of a channel. A neighbor that comes back has a new one, so nothing of its last incarnation is used."""

    neighbor: int
    link: Link
    frame_pool: FramePool
    sent_count: int = 0  # frames that are sent, or about to be
    read_count: int = 0
    next_sequence: int = 0  # of the neighbor's next frame
    closed_from_round: float = inf  # as the neighbor's close frame says
    fault: BrokenLinkError | FrameError | None = None
    views: dict[tuple[int, int], Payload] = field(default_factory=dict)  # by a frame's address and its kind

    @property
    def is_open(self) -> bool:
        """Whether more frames may arrive."""
        return self.fault is None and self.closed_from_round == inf


class Delivery(NamedTuple):
    """A frame that has arrived and is checked."""

    connection: Connection
    header: Header
    frame: Tensor
    payload: Payload  # views of the frame


class Receiver(NamedTuple):
    """What a channel accepts, and the functions that it calls in the thread that reads a link."""

    name: str  # of the threads
    kinds: Mapping[int, Payload]  # examples of all payloads, by the signature in their headers
    allows_gaps: bool  # whether senders may replace frames that they have not sent yet
    deliver: Callable[[Delivery], None]
    end: Callable[[Connection], None]  # after its close frame or its fault
    depth: int = 0  # frames that a link must take before the first is read; 0 if senders wait for each


class Channel:
    """All links of one node.

    Attributes:
        connections: by neighbor.
        size: bytes of the longest frame.
        is_asynchronous: whether nodes have no rounds in common.
    """

    def __init__(self, neighbors: Neighbors) -> None:
        self.neighbors = neighbors
        self.connections: dict[int, Connection] = {}
        self.size = 0
        self.is_asynchronous = False
        self._receiver: Receiver | None = None
        self._threads: list[Thread] = []
        self._is_closing = Event()
        self.update()

    def update(self) -> None:
        """Connect the links that are new, and end those that the node has dropped."""
        for neighbor, connection in self.connections.items():
            if neighbor in self.neighbors.lost or connection.link is not self.neighbors.links[neighbor]:
                connection.fault = connection.fault or BrokenLinkError("dropped")
        for group in self.neighbors.link_groups:
            for neighbor, link in group.links.items():
                if neighbor not in self.connections or self.connections[neighbor].link is not link:
                    # A new dict, since other threads iterate over the old one.
                    self.connections = self.connections | {neighbor: Connection(neighbor, link, group.frame_pool)}
                    self._start_reader(self.connections[neighbor])

    def is_current(self, connection: Connection) -> bool:
        """Whether the node still uses what arrives over a connection."""
        return self.connections[connection.neighbor] is connection and connection.neighbor not in self.neighbors.lost

    def open(self, receiver: Receiver) -> None:
        """Begin to read."""
        self._receiver = receiver
        self.size = HEADER_BYTES + max(map(payload_bytes, receiver.kinds.values()))
        for connection in self.connections.values():
            self._start_reader(connection)

    def start_thread(self, name: str, work: Callable[[], None]) -> Thread:
        """Start a thread for which `join` waits."""
        assert self._receiver is not None
        thread = Thread(target=work, name=f"{self._receiver.name}-{self.neighbors.run.node}-{name}", daemon=True)
        thread.start()
        self._threads = [*filter(Thread.is_alive, self._threads), thread]
        return thread

    def _start_reader(self, connection: Connection) -> None:
        def read() -> None:
            while connection.is_open:
                self._take_frame(connection, connection.link.receive)

        if self._receiver is None:
            return
        if self._receiver.depth:
            connection.link.deepen(self.size, self._receiver.depth)
        if not connection.link.needs_polling:
            self.start_thread(f"from-{connection.neighbor}", read)

    def poll(self) -> bool:
        """Read the links that have no reader; return whether anything has arrived."""
        return any([self._take_frame(connection, connection.link.poll) for connection in self.polled])  # noqa: C419  all

    @property
    def polled(self) -> list[Connection]:
        """Open connections that have no reader."""
        return [each for each in self.connections.values() if each.link.needs_polling and each.is_open]

    def _take_frame(self, connection: Connection, receive: Callable[[int], Tensor | None]) -> bool:
        assert self._receiver is not None
        try:
            frame = receive(self.size)
        except BrokenLinkError as error:
            self.fail(connection, error)
            return True
        if frame is not None and (delivery := self.check_frame(connection, frame)) is not None:
            self._receiver.deliver(delivery)
        return frame is not None

    def check_frame(self, connection: Connection, frame: Tensor) -> Delivery | None:
        """Check a frame that has arrived; return None if it is wrong, or the close frame."""
        assert self._receiver is not None
        kinds = self._receiver.kinds
        sequence = connection.next_sequence
        try:
            header = read_header(read_header_bytes(frame))
            kind = header.signature if header.signature in (CLOSE_SIGNATURE, *kinds) else next(iter(kinds))
            sequence = max(header.sequence, sequence) if self._receiver.allows_gaps else sequence
            like = kinds.get(kind, ())
            check_fields(
                header, self.build_header(header.round, sequence, kind, like)._replace(sender=connection.neighbor)
            )
            if frame.numel() < header.frame_bytes:
                raise FrameError(f"it is cut off after {frame.numel()} of {header.frame_bytes} bytes")
            payload = connection.views.get((frame.data_ptr(), kind)) or payload_views(frame, like)
            if self._receiver.depth:  # many small frames, in few buffers
                connection.views[frame.data_ptr(), kind] = payload
            if self.is_asynchronous and kind != CLOSE_SIGNATURE:  # tokens carry counts and stamps of any size
                self.neighbors.check_payload(payload, like)
        except FrameError as error:
            self.fail(connection, error)
            return None
        if kind == CLOSE_SIGNATURE:
            connection.closed_from_round = header.round
            self._receiver.end(connection)
            return None
        connection.next_sequence = sequence + 1
        return Delivery(connection, header, frame, payload)

    def build_header(self, round: int, sequence: int, kind: int, payload: Payload) -> Header:
        """Return the header of a frame of this node; `kind` is its signature."""
        run = self.neighbors.run
        return Header(*run.id, run.node, round, sequence, kind, payload_bytes(payload))

    def build_close_header(self, sequence: int, graceful: bool) -> Header:
        """Return the header of this node's close frame."""
        return self.build_header(self.neighbors.round + 1 if graceful else 0, sequence, CLOSE_SIGNATURE, ())

    def fail(self, connection: Connection, fault: BrokenLinkError | FrameError) -> None:
        """End a connection, from any thread; the node's own then calls `handle_fault`."""
        assert self._receiver is not None
        if not connection.is_open:
            return
        connection.fault = fault
        if not isinstance(fault, FrameError | WrongSizeError) and not self._is_closing.is_set():
            self.neighbors.announce(connection.neighbor, connection.link, str(fault))
        self._receiver.end(connection)

    def handle_fault(self, connection: Connection, operation: Operation) -> None:
        """Go on without the neighbor of a connection that has a fault, or raise LostNeighborError."""
        if isinstance(connection.fault, FrameError | WrongSizeError):
            self.neighbors.refuse({connection.neighbor: str(connection.fault)})
        else:
            self.neighbors.lose(connection.neighbor, str(connection.fault), operation)

    def count_frames(self) -> tuple[int, int]:
        """Return the frames sent and read, over the connections without a fault."""
        whole = [connection for connection in self.connections.values() if connection.fault is None]
        # Reads first. In the other order, a frame that is read in between would count but the answer to it would not.
        read = sum(connection.read_count for connection in whole)
        return sum(connection.sent_count for connection in whole), read

    def begin_close(self, graceful: bool) -> float:
        """Return the time of `monotonic` until which to wait for the neighbors' close frames."""
        self._is_closing.set()
        return monotonic() + (self.neighbors.run.timeout_s if graceful else FAILED_CLOSE_TIMEOUT_S)

    def join(self, deadline: float) -> None:
        """Wait until all threads have ended, or the deadline, a time of `monotonic`, has passed."""
        for thread in self._threads:
            thread.join(max(deadline - monotonic(), 0.01))
