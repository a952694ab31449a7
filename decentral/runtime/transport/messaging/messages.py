"""Messages of one node over its channel: sent one by one, and received from any neighbor in order of arrival.

Each message contains its sender's round; one of a round that this node has not begun is kept until then. A node that
waits in a round in which a neighbor has left raises an error. If the run survives failures, the node receives one
message about each failed neighbor, after that one's last, and messages to it are dropped.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from queue import Empty, Queue
from time import monotonic
from typing import NamedTuple

from torch import Tensor

from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.interface.peer import SENDER_DIED, Message, Payload, Receive, Send
from decentral.runtime.transport.frames import Header, signature
from decentral.runtime.transport.links import CLOSED, BrokenLinkError, Wait
from decentral.runtime.transport.messaging.channel import (
    POLL_INTERVALS_S,
    RECHECK_INTERVAL_S,
    Channel,
    Connection,
    Delivery,
    Receiver,
)
from decentral.runtime.transport.neighbors import Operation

MAX_IN_FLIGHT = 2
"""Messages that a link may have in flight before the next one waits for the first of them."""


class _PendingMessage(NamedTuple):
    """A message that has arrived and that the node has not received yet."""

    connection: Connection
    round: int
    delivery: Delivery | None  # None for the connection's fault


class NodeMessages:
    """All messages of one node.

    Args:
        bytes_sent: the driver's count, by node.

    Attributes:
        is_waiting: for a message, with none there.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._bytes_sent = bytes_sent
        self._node = channel.neighbors.run.node
        self._timeout_s = channel.neighbors.run.timeout_s
        # Deliveries, ended connections and wake-ups. A SimpleQueue may wait forever if a short timeout passes in `get`.
        self._arrived: Queue[Delivery | Connection | None] = Queue()
        self._kept: deque[_PendingMessage] = deque()
        self._left: list[Connection] = []  # whose close frames the node has come to
        self._in_flight: dict[Connection, deque[tuple[Wait, Tensor]]] = {}
        self._current: Delivery | None = None
        self._kinds: tuple[Payload, ...] = ()
        self._signatures: list[int] = []  # of the kinds
        self.is_waiting = self._has_timed_out = False

    @property
    def is_used(self) -> bool:
        """Whether the node has sent or awaited a message."""
        return bool(self._kinds)

    def discard_all(self) -> None:
        """Discard all messages that have arrived."""
        while self.is_used and self.receive(Receive(self._kinds, wait=False)) is not None:
            pass

    def wake(self) -> None:
        """Wake a waiting node, which then checks whether to go on waiting."""
        if self.is_used:
            self._arrived.put(None)

    def end_round(self) -> None:
        """Release the last message, which must not be read any more."""
        if self._current is not None:
            self._current.connection.link.release(self._current.frame)
            self._current = None

    def send(self, effect: Send) -> None:
        """Send a message, which may still be in flight on return.

        Raises:
            LostNeighborError: the neighbor is gone, or accepts no message.
            MissingEnvironmentError: a link does not support messages.
            RuntimeError: the payload is of none of the kinds, or the node has no link to the receiver.
        """
        self._ensure_open(effect.kinds)
        # A longer message than those of the kinds would end the receiving process.
        if (kind := signature(effect.payload)) not in self._signatures:
            raise RuntimeError(f"node {self._node} sent a message of another kind than its first one listed in `kinds`")
        if effect.to in self._neighbors.lost:
            return
        if (connection := self._channel.connections.get(effect.to)) is None:
            raise RuntimeError(f"node {self._node} has no link to node {effect.to}, which it sends a message to")
        began = monotonic()
        header = self._channel.build_header(self._neighbors.round, connection.sent_count, kind, effect.payload)
        try:
            self._send_frame(connection, header, effect.payload, self._timeout_s)
        except BrokenLinkError as error:
            if self._neighbors.run.survive:
                return  # its reader finds the fault, too, after the neighbor's last message
            raise self._neighbors.build_error(effect.to, str(error), Operation("Send", began)) from error
        self._bytes_sent[self._node] += header.frame_bytes

    def _send_frame(self, connection: Connection, header: Header, payload: Payload, timeout_s: float) -> None:
        self._wait_until_sent(connection, MAX_IN_FLIGHT - 1, timeout_s)
        frame = connection.frame_pool.acquire(header.frame_bytes)
        wait = None
        connection.frame_pool.write_frame(frame, header, payload)
        connection.sent_count += 1
        try:
            wait = connection.link.send(frame)
        finally:
            if wait is None:
                connection.frame_pool.release(frame)
            else:
                self._in_flight.setdefault(connection, deque()).append((wait, frame))

    def _wait_until_sent(self, connection: Connection, left: int, timeout_s: float) -> None:
        """Wait until only `left` messages of a connection are in flight; raises BrokenLinkError."""
        while len(self._in_flight.get(connection, ())) > left:
            wait, frame = self._in_flight[connection].popleft()
            wait(timeout_s)
            connection.frame_pool.release(frame)

    def receive(
        self,
        effect: Receive,
        is_over: Callable[[], bool] = lambda: False,
        timeout_s: float | None = None,
        patience_s: float = inf,
    ) -> Message | None:
        """Return the next message of this round or an earlier one; None if none has come.

        It may be about a neighbor's failure. The previous message must not be read any more.

        Args:
            is_over: returns True once a waiting node should stop waiting.
            timeout_s: seconds to wait for a message that must come.
            patience_s: seconds to wait for a message that may come.

        Raises:
            LostNeighborError: a neighbor is gone or sent something else, or no message came in time.
            MissingEnvironmentError: a link does not support messages.
        """
        self._ensure_open(effect.kinds)
        self.end_round()
        operation = Operation("Receive", monotonic())
        until = operation.began + (patience_s if effect.wait else 0.0)
        deadline = operation.began + (self._timeout_s if timeout_s is None else timeout_s) if until == inf else inf
        while (pending := self._pop_due()) is None:
            # A node that waits until a time has yet to act on what it has read, unless it has had such a time since.
            self.is_waiting = effect.wait and (until == inf or self._has_timed_out)
            self._check_none_left(operation)
            if self._keep_next(min(deadline, until, monotonic() + RECHECK_INTERVAL_S)) or not self._arrived.empty():
                continue
            if monotonic() >= until or is_over():
                self._has_timed_out |= effect.wait and until < inf
                return None
            if monotonic() >= deadline:
                raise LostNeighborError(
                    f"node {self._node} waited {self._timeout_s:.1f} s for a message from any of its neighbors in "
                    f"round {self._neighbors.round} (Receive, {self._neighbors.describe_links()}); raise "
                    "transport.timeout_s if a round takes longer"
                )
        self.is_waiting = self._has_timed_out = False
        return self._build_message(pending, effect.kinds, operation)

    def _build_message(self, pending: _PendingMessage, kinds: tuple[Payload, ...], operation: Operation) -> Message:
        connection, _, self._current = pending
        if self._current is None:
            self._channel.handle_fault(connection, operation)
            for _, frame in self._in_flight.pop(connection, ()):
                connection.frame_pool.release(frame)
            return Message(connection.neighbor, SENDER_DIED, ())
        connection.read_count += 1
        kind = self._signatures.index(self._current.header.signature)
        payload = tuple(view.to(like.device) for view, like in zip(self._current.payload, kinds[kind], strict=True))
        return Message(connection.neighbor, kind, payload)

    def _check_none_left(self, operation: Operation) -> None:
        round = 0 if self._channel.is_asynchronous else self._neighbors.round
        for connection in self._left:
            if connection.closed_from_round <= round:
                raise self._neighbors.build_error(connection.neighbor, CLOSED, operation)

    def _keep_next(self, deadline: float) -> bool:
        """Keep what arrives next until it is due; return False at the deadline, or after `wake`."""
        arrived = self._wait_for_next(deadline)
        if isinstance(arrived, Delivery):
            self._kept.append(_PendingMessage(arrived.connection, arrived.header.round, arrived))
        elif arrived is not None and arrived.fault is not None:
            earlier = (each.round for each in self._kept if each.connection is arrived and self._neighbors.run.survive)
            self._kept.append(_PendingMessage(arrived, max(earlier, default=0), None))
        elif arrived is not None:
            self._left.append(arrived)
        return arrived is not None

    def _wait_for_next(self, deadline: float) -> Delivery | Connection | None:
        pause_s = POLL_INTERVALS_S[0] if self._channel.polled else inf
        while True:
            self._channel.poll()
            left_s = max(deadline - monotonic(), 0.0)
            with suppress(Empty):
                return self._arrived.get(left_s > 0, min(pause_s, left_s))
            if monotonic() >= deadline:
                return None
            pause_s = min(2 * pause_s, POLL_INTERVALS_S[1])

    def _pop_due(self) -> _PendingMessage | None:
        index = 0
        while index < len(self._kept):
            pending = self._kept[index]
            if not self._channel.is_current(pending.connection):
                del self._kept[index]
            elif self._channel.is_asynchronous or pending.round <= self._neighbors.round:
                del self._kept[index]
                return pending
            else:
                index += 1
        return None

    def _ensure_open(self, kinds: tuple[Payload, ...]) -> None:
        if self.is_used:
            return
        for neighbor, link in self._neighbors.links.items():
            if not link.supports_messages:
                raise MissingEnvironmentError(
                    f"nodes {self._node} and {neighbor} are linked by {link.name}, which supports no messages of "
                    "a token method; use transport: gloo, or a method that needs none: route: seeded in `algorithm:`"
                )
        self._kinds = kinds
        self._signatures = [signature(kind) for kind in kinds]
        by_signature = dict(zip(self._signatures, kinds, strict=True))
        self._channel.open(Receiver("messages", by_signature, False, self._arrived.put, self._arrived.put))

    def close(self, graceful: bool) -> None:
        """Send a close frame to all neighbors, and read on until theirs have arrived."""
        deadline = self._channel.begin_close(graceful and self.is_used)
        connections = [*filter(self._channel.is_current, self._channel.connections.values())]
        for connection in connections:
            with suppress(BrokenLinkError):
                header = self._channel.build_close_header(connection.sent_count, graceful)
                self._send_frame(connection, header, (), max(deadline - monotonic(), 0.01))
        for connection in connections:
            with suppress(BrokenLinkError):
                self._wait_until_sent(connection, 0, max(deadline - monotonic(), 0.01))
        while self.is_used and self._channel.polled and monotonic() < deadline:
            self._wait_for_next(deadline)
        self._channel.join(deadline)
