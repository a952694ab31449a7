"""Passes the messages of one node to its responder while the node computes, and sends the answers.

The reader of each link calls the responder itself, and one more thread keeps its time and polls the links that have no
reader. One lock serializes them with the node's own thread. Nothing waits for a neighbor under that lock: links take as
many frames as the responder may send, and a frame's memory is taken back once the neighbor has said that it has read
it. For that, a header holds the number of frames that its sender has read, in place of a round.

Only the node's own thread tells the membership of a lost neighbor. It does so before `settle`, where `peer.lost` thus
agrees with what the responder was told.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from threading import TIMEOUT_MAX, Condition, Event, Lock
from time import monotonic, sleep

from torch import Tensor

from decentral.errors import MissingEnvironmentError
from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Payload, Responder
from decentral.runtime.transport.frames import Header, signature, write_frame_directly
from decentral.runtime.transport.links import CLOSED, BrokenLinkError, Wait
from decentral.runtime.transport.messaging.channel import POLL_INTERVALS_S, Channel, Connection, Delivery, Receiver
from decentral.runtime.transport.messaging.processor_budget import LEAST_PAUSE_S, ProcessorBudget, compute_alone
from decentral.runtime.transport.neighbors import Operation


class _SentFrames:
    """The frames that a connection has been given, and may still read from."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._frames: deque[tuple[Tensor, Wait | None]] = deque()

    def send(self, header: Header, payload: Payload) -> None:
        """Begin to send a frame. If the link is broken, its reader finds that, after the neighbor's last message."""
        link, pool = self.connection.link, self.connection.frame_pool
        frame = pool.acquire(header.frame_bytes)
        write_frame_directly(frame, header, payload)
        self.connection.sent_count += 1
        with suppress(BrokenLinkError):
            wait = link.start_send(frame) if link.needs_polling else link.send(frame)  # type: ignore[func-returns-value]
            if link.needs_polling or wait is not None:
                self._frames.append((frame, wait))
                return
        pool.release(frame)

    def take_back(self, read_count: int, timeout_s: float = 0.0) -> bool:
        """Release the frames among the first `read_count`, or wait until they are sent; return True if none is left."""
        while len(self._frames) > max(self.connection.sent_count - read_count, 0):
            frame, wait = self._frames[0]
            with suppress(BrokenLinkError):
                if wait is None and not self.connection.link.is_sent(frame):
                    break
                if wait is not None and timeout_s:
                    wait(timeout_s)
            self.connection.frame_pool.release(self._frames.popleft()[0])
        return not self._frames

    def abandon(self) -> None:
        """Release all frames of a link that is lost."""
        while self._frames:
            self.connection.frame_pool.release(self._frames.pop()[0])


class Responses:
    """The responder of one node, on its channel.

    Args:
        bytes_sent: the driver's count, by node.
        clock: returns the seconds since the run began.

    Attributes:
        is_used: whether the node has had a responder.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int], clock: Callable[[], float]) -> None:
        self._channel, self._neighbors, self._run = channel, channel.neighbors, channel.neighbors.run
        self._bytes_sent, self._clock = bytes_sent, clock
        self._turn = Lock()  # held while the node waits for the lock, which readers would take in turns for a burst
        self._changed, self._is_closing = Condition(), Event()  # the first is the lock of all that follows
        self._responder: Responder | None = None
        self._is_answering = self._has_answered = self.is_used = False
        self._arrived: deque[Delivery] = deque()  # while the node does not answer
        self._linked: dict[int, _SentFrames] = {}  # by neighbor, the links of whose loss the responder is not told
        self._ended: set[Connection] = set()
        self._signatures: list[int] = []  # of the kinds
        self._alarm_s = inf  # until when the timer sleeps
        self._error: Exception | None = None

    def respond(self, responder: Responder) -> None:
        """Answer the effect `Respond`; raises as `check` does, and MissingEnvironmentError for an unfit link."""
        self._ensure_open(responder)
        with self._turn, self._changed:
            self._budget.exempt()
            self.check()
            self._responder, self._is_answering = responder, True
            responder.is_held_back = self._budget.is_used_up
            self._follow_links()
            self._send(responder.settle(self._clock()))
            self._pass_arrived()
            if self._has_answered:  # else steps alone could use up the budget, and no message would be answered
                self._budget.charge(responder.budget)
            self._has_answered = False

    def check(self) -> None:
        """Handle the neighbors that have failed; called by the node's own thread.

        Raises:
            LostNeighborError: a neighbor is gone or sent something else, and the run cannot go on.
            Exception: whatever the responder has raised in another thread.
        """
        with self._changed:
            if self._error is not None:
                raise self._error
            for connection in [*filter(self._channel.is_current, self._ended)]:
                operation = Operation("Respond", monotonic())
                if connection.closed_from_round == 0:
                    raise self._neighbors.build_error(connection.neighbor, CLOSED, operation)
                if connection.fault is not None:
                    self._channel.handle_fault(connection, operation)
            self._ended = {*filter(self._channel.is_current, self._ended)}

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Let messages wait within the context."""
        with self._turn, self._changed:
            yield

    def stop(self) -> None:
        """Keep all messages from the responder until the next `respond`."""
        with self._changed:
            self._is_answering = False

    @property
    def is_busy(self) -> bool:
        """Whether the responder may send a message though none arrives: at its time, or when told of a loss."""
        with self._changed:
            return self._wake_s < inf or any(each.connection.fault for each in self._linked.values())

    @property
    def _answers(self) -> bool:
        return self._is_answering and self._error is None and not self._neighbors.is_excluded

    @property
    def _wake_s(self) -> float:
        return self._responder.wake_s if self._responder is not None and self._answers else inf

    def _ensure_open(self, responder: Responder) -> None:
        if self.is_used:
            return
        for neighbor, link in self._neighbors.links.items():
            if not link.supports_pushes:
                raise MissingEnvironmentError(
                    f"nodes {self._run.node} and {neighbor} are linked by {link.name}, which here carries no messages "
                    "of other threads than the node's own; use transport: gloo"
                )
        self._budget, self._signatures = ProcessorBudget(), [*map(signature, responder.kinds)]
        kinds = dict(zip(self._signatures, responder.kinds, strict=True))
        self._channel.open(Receiver("responses", kinds, False, self._deliver, self._end, responder.depth))
        self._timer, self.is_used = self._channel.start_thread("timer", self._keep_time), True

    def _follow_links(self) -> None:
        """Give up the links that the node has dropped, and take up its new ones."""
        for neighbor, sent in [*self._linked.items()]:
            if not self._channel.is_current(sent.connection):
                self._unlink(neighbor)
        for neighbor, connection in self._channel.connections.items():
            if neighbor not in self._linked and self._channel.is_current(connection):
                self._linked[neighbor] = _SentFrames(connection)

    def _unlink(self, neighbor: int) -> None:
        self._linked.pop(neighbor).abandon()
        if self._is_answering:
            self._call(Message(neighbor, SENDER_DIED, ()))

    def _deliver(self, delivery: Delivery) -> None:
        self._pause()
        with self._turn:
            pass
        with self._changed:
            self._arrived.append(delivery)
            self._work(self._pass_arrived)

    def _end(self, connection: Connection) -> None:
        with self._changed:
            self._ended.add(connection)
            sent = self._linked.get(connection.neighbor)
            if self._run.survive and connection.fault is not None and sent and sent.connection is connection:
                self._work(lambda: self._unlink(connection.neighbor))

    def _keep_time(self) -> None:
        pause_s = POLL_INTERVALS_S[0]
        while self._pause():
            pause_s = POLL_INTERVALS_S[0] if self._channel.poll() else min(2 * pause_s, POLL_INTERVALS_S[1])
            with self._changed:
                if self._wake_s <= self._clock():
                    self._work(lambda: self._call(None))
                elif not self._is_closing.is_set():
                    self._alarm_s = self._wake_s
                    longest_s = pause_s if self._channel.polled else TIMEOUT_MAX
                    self._changed.wait(min(self._alarm_s - self._clock(), longest_s))

    def _pause(self) -> bool:
        """Wait until the budget allows more work; return False if the node closes."""
        if (pause_s := self._budget.pause_s) > LEAST_PAUSE_S:
            self._is_closing.wait(pause_s)
        return not self._is_closing.is_set()

    def _work(self, action: Callable[[], None]) -> None:
        """Act in another thread than the node's own, which is left any error; not while the node does not answer."""
        if self._responder is None or not self._answers:
            return
        try:
            compute_alone()
            action()
        except Exception as error:  # noqa: BLE001  `check` raises it
            self._error = error
        self._has_answered = True
        self._budget.charge(self._responder.budget)

    def _pass_arrived(self) -> None:
        assert self._responder is not None
        while self._arrived:
            connection, header, frame, views = self._arrived.popleft()
            neighbor = connection.neighbor
            if self._channel.is_current(connection):
                if neighbor in self._linked and self._linked[neighbor].connection is not connection:
                    self._unlink(neighbor)
                if neighbor not in self._linked:
                    self._linked[neighbor] = _SentFrames(connection)
                self._linked[neighbor].take_back(header.round)
                kind = self._signatures.index(header.signature)
                pairs = zip(views, self._responder.kinds[kind], strict=True)
                payload = tuple([view if like.is_cpu else view.to(like.device) for view, like in pairs])
                self._call(Message(neighbor, kind, payload))
            connection.link.release(frame)
            connection.read_count += 1  # last, so that no count misses the answers

    def _call(self, message: Message | None) -> None:
        assert self._responder is not None
        self._send(self._responder.respond(message, self._clock()))

    def _send(self, outgoing: Outgoing) -> None:
        for neighbor, payload in outgoing:
            if (kind := signature(payload)) not in self._signatures:  # a longer one would end the receiving process
                raise RuntimeError(f"node {self._run.node} sent a message of none of its responder's `kinds`")
            if (sent := self._linked.get(neighbor)) is None:
                if not self._run.survive:
                    raise RuntimeError(f"node {self._run.node} has no link to node {neighbor}, which it responds to")
            elif (connection := sent.connection).is_open:
                header = self._channel.build_header(connection.next_sequence, connection.sent_count, kind, payload)
                sent.send(header, payload)
                self._bytes_sent[self._run.node] += header.frame_bytes
        if self._wake_s < self._alarm_s:
            self._alarm_s = self._wake_s
            self._changed.notify()

    def close(self, graceful: bool) -> None:
        """Send a close frame to all neighbors, and read on until theirs have arrived."""
        deadline = self._channel.begin_close(graceful)
        with self._changed:
            self._is_answering = False
            self._is_closing.set()
            self._changed.notify()
            self._follow_links()
        self._timer.join()
        unsent = [each for each in self._linked.values() if each.connection.fault is None]
        for sent in unsent:
            sent.send(self._channel.build_close_header(sent.connection.sent_count, graceful), ())
        while (unsent or self._channel.polled) and (left_s := deadline - monotonic()) > 0:
            self._channel.poll()
            unsent = [each for each in unsent if not each.take_back(each.connection.sent_count, max(left_s, 0.01))]
            sleep(POLL_INTERVALS_S[0])
        self._channel.join(deadline)
