"""The effects Push and Poll: a node sends and receives only the newest value, and waits for no neighbor to do so.

`push` copies the payload into a frame, and puts the frame into each receiver's outbox, from which a thread sends it. At
the other end, the channel's readers put it into the inbox, which `poll` empties. Over MPI, a link may have a window
(`media/mpi_windows.py`), memory that both ends access directly; it replaces the outbox for all but the close frame.
In place of a round, a push's header holds the sender's step plus one.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from time import monotonic
from zlib import crc32

from decentral.errors import LostNeighborError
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
"""XORed into the signature of a push that is added to an unread push, and does not replace it."""


class Pushes:
    """All pushes that one node sends and receives.

    Args:
        bytes_sent: the driver's count of bytes by node, to which this class adds.
        clock: returns the seconds since the run began.

    Attributes:
        is_used: whether the node has pushed or polled.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int], clock: Callable[[], float]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._node = channel.neighbors.run.node
        self._bytes_sent = bytes_sent
        self._counted_bytes = 0  # the part of the outboxes' and windows' bytes that is in `bytes_sent`
        self._clock = clock
        self._inbox = LatestValueInbox(channel.is_current)
        self._outboxes: dict[int, LatestValueOutbox] = {}
        self._polling_thread: PollingThread | None = None
        self.windows: dict[int, Window] = {}  # by neighbor
        self.is_used = False
        self._signature = 0  # of the payload, which is the same in all pushes
        self._push_count = 0
        self._waits = False

    @property
    def is_waiting(self) -> bool:
        """Whether the node is idle until a push arrives; read to detect the end of an asynchronous run."""
        return self._inbox.is_empty() and not self.count_unread_windows() and self._waits

    def count_unread_windows(self) -> int:
        """Return the number of neighbors with an unread push in their window."""
        return sum(window.is_fresh for window in self.windows.values())

    def push(self, effect: Push) -> None:
        """Push a payload to each receiver, and return without waiting for the transfer.

        Raises:
            LostNeighborError: a neighbor is gone, or accepts nothing.
            MissingEnvironmentError: a link does not support pushes.
            RuntimeError: the payload differs from the first in shape or dtype, or the node has no link to a receiver.
        """
        self._ensure_open(effect.like)
        self.check_neighbors("Push")
        self._push_count += 1
        kind = self._signature ^ (_ADDS if effect.adds else 0)
        header = self._channel.build_header(effect.step + 1, self._push_count, kind, effect.like)
        # Outboxes with the same payload and frame pool share one frame.
        groups: dict[tuple[int, int], list[LatestValueOutbox]] = {}
        for receiver, payload in effect.to.items():
            outbox = self._find_outbox(receiver, payload)
            if outbox is not None and not self._merge(outbox, header, payload, effect):
                groups.setdefault((id(payload), id(outbox.connection.frame_pool)), []).append(outbox)
        for outboxes in groups.values():
            first = outboxes[0].connection
            frame = RefCountedFrame(first.frame_pool, header, effect.to[first.neighbor], len(outboxes))
            for outbox in outboxes:
                outbox.replace(frame)

    def _find_outbox(self, receiver: int, payload: Payload) -> LatestValueOutbox | None:
        """Check a payload, and return its receiver's outbox; None if the receiver has left."""
        if receiver in self._neighbors.lost:
            return None
        if (outbox := self._outboxes.get(receiver)) is None:
            raise RuntimeError(f"node {self._node} has no link to node {receiver}, which it pushes to")
        if signature(payload) != self._signature:  # a longer one would end the receiving process
            raise RuntimeError(f"node {self._node} pushed a payload of a different shape or dtype than its first one")
        return outbox if outbox.connection.is_open else None

    def _merge(self, outbox: LatestValueOutbox, header: Header, payload: Payload, effect: Push) -> bool:
        """Write a payload into a window, or add it to an unsent push; return False if it needs a frame of its own."""
        connection = outbox.connection
        if (window := self.windows.get(connection.neighbor)) is None:
            return effect.adds and outbox.add(header, payload)
        connection.sent_count += 1  # first, so that no count finds the push read before it is sent
        has_merged = window.write(header, payload, effect.adds)
        if has_merged:  # with an unread push, which is counted already
            connection.sent_count -= 1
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
        lost_before = len(self._neighbors.lost)
        max_wait_s = self._channel.allow_s(timeout_s)
        while True:
            # Looked up before reading, so that the neighbors' last pushes are read before the error below.
            all_left = not any(connection.is_open for connection in self._channel.connections.values())
            self.check_neighbors("Poll")
            self._waits = False
            self._read_windows()
            taken = self._inbox.take(effect.like)
            if taken or not effect.wait or len(self._neighbors.lost) > lost_before:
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
            if (unread := window.take()) is None:
                continue
            delivery = self._channel.check_frame(self._channel.connections[neighbor], unread.frame)
            if delivery is not None:
                self._deliver(delivery, unread.age_s, needs_release=False)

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
        """Count the bytes sent, and handle the neighbors that have failed or rejoined.

        Args:
            kind: name of the effect, for error messages.

        Raises:
            LostNeighborError: a neighbor is gone, accepts nothing, or sent something else.
        """
        if not self.is_used:
            return
        self._update_outboxes()
        for connection in self._channel.connections.values():
            if not connection.is_open:
                # A sender thread reports NO_ANSWER after it has waited for the whole timeout.
                is_overdue = str(connection.fault) == NO_ANSWER
                waited_s = self._channel.allow_s() if is_overdue else 0.0
                self._channel.handle_end(connection, Operation(kind, monotonic() - waited_s))

    def _update_outboxes(self) -> None:
        """Give each new connection an outbox, and add the bytes that the threads have sent to the driver's count."""
        for neighbor, connection in self._channel.connections.items():
            old = self._outboxes.get(neighbor)
            if old is not None and old.connection is connection:
                continue
            if old is not None:
                old.release_all()
                self._counted_bytes -= old.sent_bytes
            self._outboxes[neighbor] = LatestValueOutbox(self._channel, connection)
        sent_bytes = sum(window.sent_bytes for window in self.windows.values())
        sent_bytes += sum(outbox.sent_bytes for outbox in self._outboxes.values())
        self._bytes_sent[self._node] += sent_bytes - self._counted_bytes
        self._counted_bytes = sent_bytes

    def _ensure_open(self, like: Payload) -> None:
        """Open the channel and start the sending threads, at the first Push or Poll."""
        if self.is_used:
            return
        channel = self._channel
        links = self._neighbors.links
        channel.require_links(lambda link: link.supports_pushes, "does not support pushes; use transport: gloo")
        self.is_used = True
        self._signature = signature(like)
        kinds = {self._signature: like, self._signature ^ _ADDS: like}
        channel.open(Receiver("pushes", kinds, self._deliver, end=lambda _: self._inbox.wake(), allows_gaps=True))
        windows = {neighbor: link.window(channel.size) for neighbor, link in links.items()}
        self.windows = {neighbor: window for neighbor, window in windows.items() if window is not None}
        self._update_outboxes()
        polled = {neighbor: self._outboxes[neighbor] for neighbor, link in links.items() if link.needs_polling}
        if polled:
            # A link with a window carries only the close frame, so it is polled rarely.
            all_have_windows = polled.keys() <= self.windows.keys()
            max_pause_s = RECHECK_INTERVAL_S if all_have_windows else POLL_INTERVALS_S[1]
            self._polling_thread = PollingThread(channel, polled.values(), max_pause_s)

    def close(self, graceful: bool) -> None:
        """Send a close frame to all neighbors after the last push, and read on until theirs have arrived."""
        deadline = self._channel.begin_close(graceful)
        self._update_outboxes()
        for outbox in self._outboxes.values():
            outbox.close(self._channel.build_close_header(self._push_count + 1, graceful))
        self._channel.join(deadline)
        if self._polling_thread is not None:
            self._polling_thread.join(deadline)
        self._update_outboxes()
        for outbox in self._outboxes.values():
            outbox.release_all()
        self._inbox.release_all()
