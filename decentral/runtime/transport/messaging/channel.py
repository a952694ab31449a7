"""Reads and checks the frames that arrive at any time over a node's links, for messages, pushes and responses.

Each link has a reader, a thread that sleeps in the link until a frame arrives, checks the frame, and gives it to the
channel's `Receiver`. So a waiting node takes no CPU time, and two nodes that send to each other at once both find a
reader at the other end. A link that must be polled has no reader: MPI moves messages only during its calls.

A node that leaves sends a close frame on each link, which ends the reading at the other end. The close frame holds the
round that the node would begin next, or 0 after an error. If a link breaks without one, the neighbor has failed.

A *channel* is all of a node's links, when they carry such frames and not exchanges in rounds.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from threading import Event, Thread
from time import monotonic
from typing import NamedTuple
from zlib import crc32

from torch import Tensor

from decentral.errors import MissingEnvironmentError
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
from decentral.runtime.transport.links import CLOSED, BrokenLinkError, FramePool, Link, WrongSizeError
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
    """The state of one link in a channel. A neighbor that rejoins gets a new connection, with new counts."""

    neighbor: int
    link: Link
    frame_pool: FramePool
    sent_count: int = 0  # frames that are sent, or about to be
    read_count: int = 0  # frames that the receiver has taken; both counts serve to detect the end of a run
    next_sequence: int = 0  # the number that the neighbor's next frame must have
    closed_from_round: float = inf  # the round in the neighbor's close frame; inf until that arrives
    fault: BrokenLinkError | FrameError | None = None
    views: dict[tuple[int, int], Payload] = field(default_factory=dict)  # cached by a frame's address and signature

    @property
    def is_open(self) -> bool:
        """Whether more frames may arrive."""
        return self.fault is None and self.closed_from_round == inf


class Delivery(NamedTuple):
    """A frame that has arrived and has passed the checks."""

    connection: Connection
    header: Header
    frame: Tensor
    payload: Payload  # views of the frame


class Receiver(NamedTuple):
    """What a channel accepts, and where it passes frames. The thread that reads a link calls both functions."""

    name: str  # with which the names of the channel's threads begin
    kinds: Mapping[int, Payload]  # an example of each payload that may arrive, by the signature in its header
    deliver: Callable[[Delivery], None]  # called for each frame
    end: Callable[[Connection], None]  # called after a connection's close frame or fault
    allows_gaps: bool = False  # whether frames may be missing, because senders replace those not sent yet
    depth: int = 0  # frames that a link must take before the first is read; 0 if senders wait for each frame


class Channel:
    """All links of one node, as they carry single frames. Nothing is read until `open` is called.

    Attributes:
        connections: by neighbor.
        size: bytes of the longest frame.
        is_asynchronous: whether the nodes have no rounds in common.
    """

    def __init__(self, neighbors: Neighbors) -> None:
        self.neighbors = neighbors
        self.connections: dict[int, Connection] = {}
        self.size = 0
        self.is_asynchronous = False
        self._receiver: Receiver | None = None
        self._first_headers: dict[int, Header] = {}  # by signature, which fixes the sizes
        self._threads: list[Thread] = []
        self._is_closing = Event()
        self.update()

    def update(self) -> None:
        """Follow the membership: make a connection for each new link, and end those of dropped links."""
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

    def require_links(self, is_capable: Callable[[Link], bool], complaint: str) -> None:
        """Raise MissingEnvironmentError unless all links are capable; `complaint` says what a link lacks."""
        for neighbor, link in self.neighbors.links.items():
            if not is_capable(link):
                node = self.neighbors.run.node
                raise MissingEnvironmentError(
                    f"nodes {node} and {neighbor} are linked by {link.name}, which {complaint}"
                )

    def open(self, receiver: Receiver) -> None:
        """Start the readers, which pass all frames to the receiver from now on."""
        self._receiver = receiver
        self.size = HEADER_BYTES + max(map(payload_bytes, receiver.kinds.values()))
        for connection in self.connections.values():
            self._start_reader(connection)

    def start_thread(self, name: str, work: Callable[[], None], connection: Connection | None = None) -> Thread:
        """Start a thread for which `join` waits. An error in it fails the connection that it serves, or else all."""

        def run() -> None:
            try:
                work()
            except Exception as error:  # noqa: BLE001  the node's own thread raises it, as the link's fault
                for served in self.connections.values() if connection is None else [connection]:
                    self.fail(served, BrokenLinkError.of_thread(error))

        assert self._receiver is not None
        thread = Thread(target=run, name=f"{self._receiver.name}-{self.neighbors.run.node}-{name}", daemon=True)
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
            self.start_thread(f"from-{connection.neighbor}", read, connection)

    def poll(self) -> bool:
        """Poll each link that has no reader once; return whether a frame has arrived or a link has broken."""
        outcomes = [self._take_frame(connection, connection.link.poll) for connection in self.polled]
        return any(outcomes)

    @property
    def polled(self) -> list[Connection]:
        """Open connections that have no reader."""
        connections = self.connections.values()
        return [connection for connection in connections if connection.link.needs_polling and connection.is_open]

    def _take_frame(self, connection: Connection, receive: Callable[[int], Tensor | None]) -> bool:
        """Receive one frame and deliver it; return False if `receive` has found none."""
        assert self._receiver is not None
        try:
            frame = receive(self.size)
        except BrokenLinkError as error:
            self.fail(connection, error)
            return True
        if frame is None:
            return False
        if (delivery := self.check_frame(connection, frame)) is not None:
            self._receiver.deliver(delivery)
        return True

    def check_frame(self, connection: Connection, frame: Tensor) -> Delivery | None:
        """Check a frame that has arrived. A wrong frame or the close frame ends the connection, and gives None."""
        assert self._receiver is not None
        kinds = self._receiver.kinds
        sequence = connection.next_sequence
        try:
            header = read_header(read_header_bytes(frame))
            is_known = header.signature == CLOSE_SIGNATURE or header.signature in kinds
            kind = header.signature if is_known else next(iter(kinds))  # so that `check_fields` names the mismatch
            if self._receiver.allows_gaps:
                sequence = max(header.sequence, sequence)
            like = kinds.get(kind, ())
            check_fields(header, self.build_header(header.round, sequence, kind, like, connection.neighbor))
            if frame.numel() < header.frame_bytes:
                raise FrameError(f"it is cut off after {frame.numel()} of {header.frame_bytes} bytes")
            payload = connection.views.get((frame.data_ptr(), kind)) or payload_views(frame, like)
            if self._receiver.depth:  # many small frames arrive in few buffers, so the views are worth keeping
                connection.views[frame.data_ptr(), kind] = payload
            # Not in rounds, where messages are tokens, whose counts and stamps may have any size.
            if self.is_asynchronous and kind != CLOSE_SIGNATURE:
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

    def build_header(self, round: int, sequence: int, kind: int, payload: Payload, sender: int | None = None) -> Header:
        """Return the header for a payload of the signature `kind`, from a sender or by default from this node."""
        if (first := self._first_headers.get(kind)) is None:
            first = self._first_headers[kind] = Header.of(self.neighbors.run, 0, 0, kind, payload)
        return Header(first.run, first.epoch, first.sender if sender is None else sender, round, sequence, *first[5:])

    def build_close_header(self, sequence: int, graceful: bool) -> Header:
        """Return the header of this node's close frame."""
        return self.build_header(self.neighbors.round + 1 if graceful else 0, sequence, CLOSE_SIGNATURE, ())

    def fail(self, connection: Connection, fault: BrokenLinkError | FrameError) -> None:
        """Record a connection's fault, in any thread. The node's own thread later calls `handle_fault`."""
        assert self._receiver is not None
        if not connection.is_open:
            return
        connection.fault = fault
        if not isinstance(fault, FrameError | WrongSizeError) and not self._is_closing.is_set():
            self.neighbors.announce(connection.neighbor, connection.link, str(fault))
        self._receiver.end(connection)

    def handle_end(self, connection: Connection, operation: Operation) -> None:
        """Act on a connection that has ended; called by the node's own thread.

        Nothing happens if the neighbor has finished normally, or if its fault is handled already.

        Raises:
            LostNeighborError: the neighbor has left after an error, or has failed and the run cannot go on.
        """
        if connection.closed_from_round == 0:
            raise self.neighbors.build_error(connection.neighbor, CLOSED, operation)
        if connection.fault is not None and self.is_current(connection):
            self.handle_fault(connection, operation)

    def handle_fault(self, connection: Connection, operation: Operation) -> None:
        """Go on without the neighbor of a connection that has a fault, or raise LostNeighborError."""
        if isinstance(connection.fault, FrameError | WrongSizeError):
            self.neighbors.refuse({connection.neighbor: str(connection.fault)})
        else:
            self.neighbors.lose(connection.neighbor, str(connection.fault), operation)

    def count_frames(self) -> tuple[int, int]:
        """Return the numbers of frames sent and of frames read, over the connections without a fault."""
        intact = [connection for connection in self.connections.values() if connection.fault is None]
        # Reads first. In the other order, a frame that is read in between would count but the answer to it would not.
        read = sum(connection.read_count for connection in intact)
        sent = sum(connection.sent_count for connection in intact)
        return sent, read

    def allow_s(self, timeout_s: float | None = None) -> float:
        """Return the seconds to wait for a message: a timeout, by default the run's, plus the longest frames' time."""
        run = self.neighbors.run
        timeout_s = run.timeout_s if timeout_s is None else timeout_s
        return run.extend_timeout_s(timeout_s, len(self.connections) * self.size)

    def begin_close(self, graceful: bool) -> float:
        """Stop announcing broken links; return the time of `monotonic` until which to wait for close frames."""
        self._is_closing.set()
        return monotonic() + (self.allow_s() if graceful else FAILED_CLOSE_TIMEOUT_S)

    def release(self) -> None:
        """Drop the examples of payloads and the views of frames, once the links are closed."""
        self._receiver = Receiver("closed", {}, deliver=lambda _: None, end=lambda _: None)
        for connection in self.connections.values():
            connection.views.clear()

    def join(self, deadline: float) -> None:
        """Wait until all threads have ended, or the deadline, a time of `monotonic`, has passed."""
        for thread in self._threads:
            thread.join(max(deadline - monotonic(), 0.01))
