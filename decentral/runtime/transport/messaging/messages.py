"""The effects Send and Receive: messages are sent one by one, and received from any neighbor in order of arrival.

The channel's readers only queue what arrives; everything else runs in the node's own thread. A message of a round that
this node has not begun is kept until then; in an asynchronous run, every message is due at once. Waiting is an error if
a neighbor has closed its link after an error, or before the current round. If the run survives failures, the node
receives a SENDER_DIED message after a failed neighbor's last message, and sends it no more.

Both effects list `kinds`: an example payload for each sort of message that the method uses. The list in the first
effect holds for the whole run.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from queue import Empty, Queue
from time import monotonic
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import SENDER_DIED, Message, Payload, Receive, Send
from decentral.runtime.transport.frames import HEADER_BYTES, Header, payload_bytes, payload_views
from decentral.runtime.transport.links import CLOSED, BrokenLinkError, FramePool, Wait
from decentral.runtime.transport.messaging.channel import (
    POLL_INTERVALS_S,
    RECHECK_INTERVAL_S,
    Channel,
    Connection,
    Delivery,
    Receiver,
)
from decentral.runtime.transport.messaging.message_kinds import MessageKinds
from decentral.runtime.transport.neighbors import Operation

MAX_IN_FLIGHT = 2
"""Messages that a link may have in flight before the next one waits for the first of them."""


class _PendingMessage(NamedTuple):
    """A message that has arrived and that the node has not received yet."""

    connection: Connection
    round: int
    delivery: Delivery | None  # None stands for the connection's fault


class NodeMessages:
    """Sends and receives all messages of one node on real links; `RankDriver` answers Send and Receive with it.

    Args:
        bytes_sent: the driver's count of bytes by node, to which this class adds.

    Attributes:
        is_waiting: whether the node is idle until a message arrives; read to detect the end of an asynchronous run.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._bytes_sent = bytes_sent
        self._node = channel.neighbors.run.node
        # Deliveries, ended connections and wake-ups. A SimpleQueue may wait forever if a short timeout passes in `get`.
        self._arrived: Queue[Delivery | Connection | None] = Queue()
        self._kept: deque[_PendingMessage] = deque()  # taken from `_arrived`, until they are due
        self._closed: list[Connection] = []  # whose close frames were taken from `_arrived`
        self._in_flight: dict[Connection, deque[tuple[Wait, Tensor]]] = {}
        self._current: Delivery | None = None  # the last message received, which the node may still read
        self._allocated: tuple[FramePool, Tensor] | None = None  # the frame of `allocate`, until it is sent
        self._kinds = MessageKinds(())
        self._has_timed_out = False  # whether a wait until a given time has ended since the last message
        self.is_waiting = False

    @property
    def is_used(self) -> bool:
        """Whether the node has sent or awaited a message."""
        return bool(self._kinds.examples)

    def discard_all(self) -> None:
        """Discard all messages that have arrived."""
        while self.is_used and self.receive(Receive(self._kinds.examples, wait=False)) is not None:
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

    def allocate(self, to: int, like: Payload) -> Tensor:
        """Return memory for the first tensor of a message to a neighbor; in CPU memory, it lies in a frame."""
        connection = self._channel.connections.get(to)
        if connection is None or not like[0].is_cpu:
            return torch.empty_like(like[0])
        frame = self._take_frame(connection.frame_pool, HEADER_BYTES + payload_bytes(like))
        self._allocated = connection.frame_pool, frame
        return payload_views(frame, like[:1])[0]

    def _take_frame(self, pool: FramePool, nbytes: int) -> Tensor:
        """Return the frame of `allocate` if it fits, or else another one."""
        if self._allocated is None or self._allocated[0] is not pool or self._allocated[1].nbytes != nbytes:
            return pool.acquire(nbytes)
        (_, frame), self._allocated = self._allocated, None
        return frame

    def send(self, effect: Send) -> None:
        """Send a message, which may still be in flight on return.

        Raises:
            LostNeighborError: the neighbor is gone, or accepts no message.
            MissingEnvironmentError: a link does not support messages.
            RuntimeError: the payload is of none of the kinds, or the node has no link to the receiver.
        """
        self._ensure_open(effect.kinds)
        if (kind := self._kinds.find_signature(effect.payload)) is None:
            raise RuntimeError(
                f"node {self._node} sent a message of a kind that is not in the `kinds` of its first message"
            )
        if effect.to in self._neighbors.lost:
            return
        if (connection := self._channel.connections.get(effect.to)) is None:
            raise RuntimeError(f"node {self._node} has no link to node {effect.to}, which it sends a message to")
        began = monotonic()
        header = self._channel.build_header(self._neighbors.round, connection.sent_count, kind, effect.payload)
        try:
            self._send_frame(connection, header, effect.payload, self._channel.allow_s())
        except BrokenLinkError as error:
            if self._neighbors.run.survive:
                return  # the link's reader finds the fault too, after the neighbor's last message
            raise self._neighbors.build_error(effect.to, str(error), Operation("Send", began)) from error
        self._bytes_sent[self._node] += header.counted_bytes

    def _send_frame(self, connection: Connection, header: Header, payload: Payload, timeout_s: float) -> None:
        self._wait_until_sent(connection, MAX_IN_FLIGHT - 1, timeout_s)
        frame = self._take_frame(connection.frame_pool, header.frame_bytes)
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

    def _wait_until_sent(self, connection: Connection, max_in_flight: int, timeout_s: float) -> None:
        """Wait until a connection has at most `max_in_flight` messages in flight; raises BrokenLinkError."""
        while len(self._in_flight.get(connection, ())) > max_in_flight:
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

        The message may be SENDER_DIED. The previous message must not be read any more.

        Args:
            is_over: returns True once a waiting node should stop waiting.
            timeout_s: seconds after which a wait with infinite patience is an error; by default the run's timeout.
            patience_s: seconds after which a wait ends with None. The caller computes them from `effect.until_s`, which
                is not read here.

        Raises:
            LostNeighborError: a neighbor is gone or sent something else, or no message came in time.
            MissingEnvironmentError: a link does not support messages.
        """
        self._ensure_open(effect.kinds)
        self.end_round()
        operation = Operation("Receive", monotonic())
        until = operation.began + (patience_s if effect.wait else 0.0)  # when to return None
        max_wait_s = self._channel.allow_s(timeout_s)
        deadline = operation.began + max_wait_s if until == inf else inf  # when to raise
        while (pending := self._pop_due()) is None:
            # A node that waits until a given time may then act on its last message. It is idle only after that.
            self.is_waiting = effect.wait and (until == inf or self._has_timed_out)
            self._check_none_left(operation)
            recheck_at = min(deadline, until, monotonic() + RECHECK_INTERVAL_S)
            if self._keep_next(recheck_at) or not self._arrived.empty():
                continue
            if monotonic() >= until or is_over():
                if effect.wait and until < inf:
                    self._has_timed_out = True
                return None
            if monotonic() >= deadline:
                raise LostNeighborError(
                    f"node {self._node} waited {max_wait_s:.1f} s for a message from any of its neighbors in "
                    f"round {self._neighbors.round} (Receive, {self._neighbors.describe_links()}); raise "
                    "transport.timeout_s if a round takes longer"
                )
        self.is_waiting = False
        self._has_timed_out = False
        return self._build_message(pending, effect.kinds, operation)

    def _build_message(self, pending: _PendingMessage, kinds: tuple[Payload, ...], operation: Operation) -> Message:
        connection = pending.connection
        self._current = pending.delivery
        if self._current is None:
            self._channel.handle_fault(connection, operation)
            for _, frame in self._in_flight.pop(connection, ()):
                connection.frame_pool.release(frame)
            return Message(connection.neighbor, SENDER_DIED, ())
        connection.read_count += 1
        return self._kinds.build_message(self._current, kinds)

    def _check_none_left(self, operation: Operation) -> None:
        """Raise LostNeighborError if a neighbor has left after an error, or before the current round."""
        round = 0 if self._channel.is_asynchronous else self._neighbors.round
        for connection in self._closed:
            if connection.closed_from_round <= round:
                raise self._neighbors.build_error(connection.neighbor, CLOSED, operation)

    def _keep_next(self, deadline: float) -> bool:
        """Wait for the next frame or ended connection, and keep it; return False at the deadline, or after `wake`."""
        arrived = self._wait_for_next(deadline)
        if arrived is None:
            return False
        if isinstance(arrived, Delivery):
            self._kept.append(_PendingMessage(arrived.connection, arrived.header.round, arrived))
        elif arrived.fault is not None:
            self._kept.append(_PendingMessage(arrived, self._find_fault_round(arrived), None))
        else:
            self._closed.append(arrived)
        return True

    def _find_fault_round(self, connection: Connection) -> int:
        """Return the round in which a fault is due: at once, or with `survive` after the neighbor's kept messages."""
        if not self._neighbors.run.survive:
            return 0
        return max((pending.round for pending in self._kept if pending.connection is connection), default=0)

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
        """Remove and return the oldest kept message that is due; drop those of connections that are given up."""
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
        """Open the channel, at the first Send or Receive."""
        if self.is_used:
            return
        self._channel.require_links(
            lambda link: link.supports_messages,
            "does not support the messages of a token method; use transport: gloo, or set route: seeded in "
            "`algorithm:`, which needs no such messages",
        )
        self._kinds = MessageKinds(kinds)
        receiver = Receiver("messages", self._kinds.by_signature, deliver=self._arrived.put, end=self._arrived.put)
        self._channel.open(receiver)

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

    def release(self) -> None:
        """Drop all messages, once the links are closed."""
        self._arrived = Queue()
        self._kept.clear()
        self._in_flight.clear()
        self._current = None
        self._allocated = None
        self._kinds = MessageKinds(())
