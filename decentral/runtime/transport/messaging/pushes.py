"""Pushes of one node over its channel: the newest value, sent and received without waiting for any neighbor.

A push copies its payload into a free frame and puts that into a slot for each neighbor, from which a thread sends it.
At the other end, the channel's readers put pushes into slots of their own, which the node polls (`latest_value_outbox`,
`latest_value_inbox`). If a link has a window (`mpi_windows`), the slot is there, and the threads carry only the close
frame. A frame contains its sender's step.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from time import monotonic
from zlib import crc32

from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.interface.peer import Arrival, Payload, Poll, Push
from decentral.runtime.transport.frames import Header, signature
from decentral.runtime.transport.links import CLOSED, NO_ANSWER
from decentral.runtime.transport.media.mpi_windows import Window
from decentral.runtime.transport.messaging.channel import (
    POLL_INTERVALS_S,
    RECHECK_INTERVAL_S,
    Channel,
    Delivery,
    Receiver,
)
from decentral.runtime.transport.messaging.latest_value_inbox import LatestValueInbox, ReceivedPush
from decentral.runtime.transport.messaging.latest_value_outbox import LatestValueOutbox, PollingThread, RefCountedFrame
from decentral.runtime.transport.neighbors import Operation

_ADDS = crc32(b"adds")


class Pushes:
    """All pushes that one node sends and receives.

    Args:
        bytes_sent: the driver's count, by node.
        clock: returns the seconds since the run began.

    Attributes:
        is_used: whether the node has pushed or polled.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int], clock: Callable[[], float]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._node = channel.neighbors.run.node
        self._timeout_s = channel.neighbors.run.timeout_s
        self._bytes_sent = bytes_sent
        self._counted = 0
        self._clock = clock
        self._inbox = LatestValueInbox(channel.is_current)
        self._outboxes: dict[int, LatestValueOutbox] = {}
        self._polling_thread: PollingThread | None = None
        self.windows: dict[int, Window] = {}  # by neighbor
        self.is_used = False
        self._signature = 0
        self._number = 0  # of pushes
        self._waits = False

    @property
    def is_waiting(self) -> bool:
        """Whether the node waits for a push, with none there."""
        return self._inbox.is_empty() and not self.count_unread_windows() and self._waits

    def count_unread_windows(self) -> int:
        """Return the number of neighbors with an unread push in their window."""
        return sum(window.is_fresh for window in self.windows.values())

    def push(self, effect: Push) -> None:
        """Push a payload to each receiver, and return without waiting for the transfer.

        Raises:
            LostNeighborError: a neighbor is gone, or accepts nothing.
            MissingEnvironmentError: a link does not support pushes.
            RuntimeError: the payload is not like the first one, or the node has no link to a receiver.
        """
        self._ensure_open(effect.like)
        self.check_neighbors("Push")
        self._number += 1
        kind = self._signature ^ (_ADDS if effect.adds else 0)
        header = self._channel.build_header(effect.step + 1, self._number, kind, effect.like)
        groups: dict[tuple[int, int], list[LatestValueOutbox]] = {}
        for receiver, payload in effect.to.items():
            if (outbox := self._find_outbox(receiver, payload)) and not self._merge(outbox, header, payload, effect):
                groups.setdefault((id(payload), id(outbox.connection.frame_pool)), []).append(outbox)
        for outboxes in groups.values():
            first = outboxes[0].connection
            frame = RefCountedFrame(first.frame_pool, header, effect.to[first.neighbor], len(outboxes))
            for outbox in outboxes:
                outbox.replace(frame)

    def _find_outbox(self, receiver: int, payload: Payload) -> LatestValueOutbox | None:
        """Return the outbox for a payload; None if its receiver has left."""
        if receiver in self._neighbors.lost:
            return None
        if (outbox := self._outboxes.get(receiver)) is None:
            raise RuntimeError(f"node {self._node} has no link to node {receiver}, which it pushes to")
        if signature(payload) != self._signature:  # a longer one would end the receiving process
            raise RuntimeError(f"node {self._node} pushed a payload of another shape or dtype than its first one")
        return outbox if outbox.connection.is_open else None

    def _merge(self, outbox: LatestValueOutbox, header: Header, payload: Payload, effect: Push) -> bool:
        """Write a payload into a window, or add it to one that is not sent yet; return False if it needs a frame."""
        connection = outbox.connection
        if (window := self.windows.get(connection.neighbor)) is None:
            return effect.adds and outbox.add(header, payload)
        connection.sent_count += 1  # first, so that no count finds the push read before it is sent
        connection.sent_count -= window.write(header, payload, effect.adds)
        return True

    def poll(
        self, effect: Poll, is_over: Callable[[], bool] = lambda: False, timeout_s: float | None = None
    ) -> Mapping[int, Arrival]:
        """Return the pushes that have arrived since the last poll; the loss of a neighbor ends a wait, too.

        Args:
            is_over: returns True once a waiting node should stop waiting.
            timeout_s: longest wait in seconds.

        Raises:
            LostNeighborError: a neighbor is gone or sent something else, or nothing came in time.
            MissingEnvironmentError: a link does not support pushes.
        """
        self._ensure_open(effect.like)
        # A push through a window does not wake the node, which therefore polls windows often.
        pause_s, max_pause_s = POLL_INTERVALS_S if self.windows else (RECHECK_INTERVAL_S, RECHECK_INTERVAL_S)
        began = monotonic()
        lost = len(self._neighbors.lost)
        max_wait_s = self._timeout_s if timeout_s is None else timeout_s
        while True:
            # Before reading, so that their last pushes are read.
            all_left = not any(connection.is_open for connection in self._channel.connections.values())
            self.check_neighbors("Poll")
            self._waits = False
            self._read_windows()
            taken = self._inbox.take(effect.like)
            if taken or not effect.wait or len(self._neighbors.lost) > lost:
                return taken
            self._waits = True
            if is_over():
                return taken
            waited_s = monotonic() - began
            if waited_s >= max_wait_s or (max_wait_s < inf and all_left):
                reason = CLOSED if waited_s < max_wait_s else NO_ANSWER
                raise LostNeighborError(
                    f"node {self._node} waited {waited_s:.1f} s for a push from any of its neighbors: {reason} (Poll, "
                    f"{self._neighbors.describe_links()}); raise transport.timeout_s if a step takes longer"
                )
            self._inbox.wait(min(pause_s, max_wait_s - waited_s))
            pause_s = min(2 * pause_s, max_pause_s)

    def _read_windows(self) -> None:
        """Put pushes that have arrived through windows into the inbox."""
        for neighbor, window in self.windows.items():
            if (found := window.take()) is None:
                continue
            if (delivery := self._channel.check_frame(self._channel.connections[neighbor], found.frame)) is not None:
                self._deliver(delivery, found.age_s, needs_release=False)

    def _deliver(self, delivery: Delivery, age_s: float = 0.0, needs_release: bool = True) -> None:
        connection, header, frame, payload = delivery
        release = partial(connection.link.release, frame) if needs_release else lambda: None
        push = ReceivedPush(connection, payload, header.round - 1, self._clock() - age_s, release)
        self._inbox.put(push, adds=header.signature != self._signature)
        connection.read_count += 1

    def wake(self) -> None:
        """Wake a waiting node, which then checks whether to go on waiting."""
        if self.is_used:
            self._inbox.wake()

    def discard_all(self) -> None:
        """Discard all unread pushes, and end the node's wait."""
        self._waits = False
        self._read_windows()
        self._inbox.discard_all()

    def check_neighbors(self, kind: str) -> None:
        """Count the bytes sent, and handle the neighbors that have failed or come back.

        Raises:
            LostNeighborError: a neighbor is gone, accepts nothing, or sent something else.
        """
        if not self.is_used:
            return
        self._update_outboxes()
        for neighbor, connection in self._channel.connections.items():
            if connection.closed_from_round == 0:
                raise self._neighbors.build_error(neighbor, CLOSED, Operation(kind, monotonic()))
            if connection.fault is not None and self._channel.is_current(connection):
                waited_s = self._timeout_s if str(connection.fault) == NO_ANSWER else 0.0
                self._channel.handle_fault(connection, Operation(kind, monotonic() - waited_s))

    def _update_outboxes(self) -> None:
        """Give each new connection an outbox, and add the bytes that the threads have sent to the driver's count."""
        for neighbor, connection in self._channel.connections.items():
            if (old := self._outboxes.get(neighbor)) is not None and old.connection is connection:
                continue
            if old is not None:
                old.release_all()
                self._counted -= old.sent_bytes
            self._outboxes[neighbor] = LatestValueOutbox(self._channel, connection)
        sent_bytes = sum(window.sent_bytes for window in self.windows.values())
        sent_bytes += sum(outbox.sent_bytes for outbox in self._outboxes.values())
        self._bytes_sent[self._node] += sent_bytes - self._counted
        self._counted = sent_bytes

    def _ensure_open(self, like: Payload) -> None:
        """Start the threads, at the first push or poll."""
        if self.is_used:
            return
        channel = self._channel
        links = self._neighbors.links
        for neighbor, link in links.items():
            if not link.supports_pushes:
                raise MissingEnvironmentError(
                    f"nodes {self._node} and {neighbor} are linked by {link.name}, which does not support "
                    "pushes; use transport: gloo"
                )
        self.is_used = True
        self._signature = signature(like)
        kinds = {self._signature: like, self._signature ^ _ADDS: like}
        channel.open(Receiver("pushes", kinds, True, self._deliver, lambda _: self._inbox.wake()))
        self.windows = {j: window for j, link in links.items() if (window := link.window(channel.size)) is not None}
        self._update_outboxes()
        if polled := {j: self._outboxes[j] for j, link in links.items() if link.needs_polling}:
            max_pause_s = POLL_INTERVALS_S[1] if polled.keys() - self.windows.keys() else RECHECK_INTERVAL_S
            self._polling_thread = PollingThread(channel, polled.values(), max_pause_s)

    def close(self, graceful: bool) -> None:
        """Send a close frame to all neighbors after the last push, and read on until theirs have arrived."""
        deadline = self._channel.begin_close(graceful)
        self._update_outboxes()
        for outbox in self._outboxes.values():
            outbox.close(self._channel.build_close_header(self._number + 1, graceful))
        self._channel.join(deadline)
        if self._polling_thread is not None:
            self._polling_thread.join(deadline)
        self._update_outboxes()
        for outbox in self._outboxes.values():
            outbox.release_all()
        self._inbox.release_all()
