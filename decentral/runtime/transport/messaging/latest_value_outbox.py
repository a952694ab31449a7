"""Pushes that a node has not sent yet: one slot for each neighbor, which keeps the newest, and the sending threads.

A link on which a thread can sleep has a sender thread, which waits until a frame is sent before it takes the next one.
So a neighbor that accepts nothing delays no other, and has at most one frame in flight. Links that can only be polled
(MPI moves messages only during its calls) share one polling thread, which sleeps between polls.
"""

from collections.abc import Iterable
from queue import SimpleQueue
from threading import Event, Lock
from time import monotonic, sleep

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import Header, payload_views
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError, FramePool
from decentral.runtime.transport.messaging.channel import CLOSE_SIGNATURE, POLL_INTERVALS_S, Channel, Connection
from decentral.runtime.transport.messaging.slot import Slot

_NAP_S = 1e-3  # between two checks whether a link has room


class RefCountedFrame:
    """An outgoing frame that several links send; it returns to its frame pool once all of them have released it.

    Attributes:
        memory: the frame's bytes.
        is_last: whether this is a close frame.
    """

    def __init__(self, frame_pool: FramePool, header: Header, payload: Payload, links: int = 1) -> None:
        self.memory = frame_pool.acquire(header.frame_bytes)
        self.is_last = header.signature == CLOSE_SIGNATURE
        frame_pool.write_frame(self.memory, header, payload)
        self._frame_pool = frame_pool
        self._links = links
        self._lock = Lock()

    def release(self) -> None:
        """Release the frame for one link."""
        with self._lock:
            self._links -= 1
            is_unused = self._links == 0
        if is_unused:
            self._frame_pool.release(self.memory)


class LatestValueOutbox:
    """The sending end of one connection, which holds at most one unsent push.

    Attributes:
        sent_bytes: of the pushes that were sent; replaced pushes do not count.
        is_done: whether the close frame is sent, or the link is broken.
    """

    def __init__(self, channel: Channel, connection: Connection) -> None:
        self._channel = channel
        self.connection = connection
        self._slot: Slot[RefCountedFrame] = Slot()
        self._close_frame: Slot[RefCountedFrame] = Slot()  # sent after the newest
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._in_flight: RefCountedFrame | None = None  # over a polled link
        self.sent_bytes = 0
        self.is_done = False
        if not connection.link.needs_polling:
            channel.start_thread(f"to-{connection.neighbor}", self._send_all, connection)

    def replace(self, frame: RefCountedFrame) -> None:
        """Put a frame into the slot to be sent; an unsent frame that is still there is dropped."""
        if (old := self._slot.swap(frame)) is not None:
            old.release()
        else:
            self.connection.sent_count += 1
        self._wakeups.put(None)

    def add(self, header: Header, payload: Payload) -> bool:
        """Add a payload to the unsent push in the slot; return False, and do nothing, if the slot is empty."""
        if (earlier := self._slot.swap(None)) is None:
            return False
        frame = RefCountedFrame(self.connection.frame_pool, header, payload)
        totals = payload_views(frame.memory, payload)
        for total, addend in zip(totals, payload_views(earlier.memory, payload), strict=True):
            total.add_(addend)
        earlier.release()
        self.connection.sent_count -= 1  # `replace` finds the slot empty, and counts the push again
        self.replace(frame)
        return True

    def close(self, header: Header) -> None:
        """Send the frame in the slot, then a close frame, then no more."""
        self._close_frame.swap(RefCountedFrame(self.connection.frame_pool, header, ()))
        self._wakeups.put(None)

    def release_all(self) -> None:
        """Release all frames that are not sent yet, and end the thread."""
        self.is_done = True
        self._wakeups.put(None)
        while (frame := self._take_next()) is not None:
            frame.release()

    def _take_next(self) -> RefCountedFrame | None:
        return self._slot.swap(None) or self._close_frame.swap(None)

    def _send_all(self) -> None:
        while not self.is_done:
            self._wakeups.get()
            if (frame := self._take_next()) is None:
                continue
            try:
                self._send(frame)
            except BrokenLinkError as error:
                frame.release()
                self._fail(error)
            else:
                self._finish(frame)

    def _send(self, frame: RefCountedFrame) -> None:
        link = self.connection.link
        deadline = monotonic() + self._channel.allow_s()
        while not link.has_room():
            if monotonic() > deadline:
                raise BrokenLinkError(NO_ANSWER)
            sleep(_NAP_S)
        if (wait := link.send(frame.memory)) is not None:
            wait(max(deadline - monotonic(), 1e-3))

    def advance(self) -> bool:
        """Begin or finish a send over a link that is polled; return whether there was progress."""
        link = self.connection.link
        try:
            if (frame := self._in_flight) is not None:
                if link.is_sent(frame.memory):
                    self._finish(frame)
                    self._in_flight = None
                return self._in_flight is None
            if (frame := self._take_next()) is not None:
                link.start_send(frame.memory)
                self._in_flight = frame
        except BrokenLinkError as error:
            self._fail(error)
        return frame is not None

    def _finish(self, frame: RefCountedFrame) -> None:
        if frame.is_last:
            self.is_done = True
        else:
            self.sent_bytes += frame.memory.numel()
        frame.release()

    def _fail(self, error: BrokenLinkError) -> None:
        self.is_done = True
        self._channel.fail(self.connection, error)


class PollingThread:
    """One thread that sends and receives over all links of a node that can only be polled.

    Args:
        outboxes: one for each of these links.
        max_pause_s: longest pause between polls.
    """

    def __init__(self, channel: Channel, outboxes: Iterable[LatestValueOutbox], max_pause_s: float) -> None:
        self._channel = channel
        self._outboxes = list(outboxes)
        self._max_pause_s = max_pause_s
        self._is_over = Event()
        self._thread = channel.start_thread("polling", self._poll_links)

    def _poll_links(self) -> None:
        pause_s = POLL_INTERVALS_S[0]
        sending = self._outboxes
        while (sending or self._channel.polled) and not self._is_over.is_set():
            progress = [self._channel.poll(), *(outbox.advance() for outbox in sending)]
            sending = [outbox for outbox in sending if not outbox.is_done]
            pause_s = POLL_INTERVALS_S[0] if any(progress) else min(2 * pause_s, self._max_pause_s)
            sleep(pause_s)

    def join(self, deadline: float) -> None:
        """Wait until all links are closed, or the deadline, a time of `monotonic`, has passed; then end the thread."""
        self._thread.join(max(deadline - monotonic(), 0.01))
        self._is_over.set()
        self._thread.join()
