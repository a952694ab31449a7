"""The effect Respond: passes a node's messages to its responder while the node computes, and sends the answers.

The responder is the part of a method, such as streams, that answers messages. Three kinds of thread call it, under one
lock. A link's reader calls it for a message that has just arrived. The timer thread calls it at its `wake_s`, and for
messages that had to wait for the `ProcessorBudget`; it also polls links without a reader, even during such a wait. The
node's own thread calls its `settle`. Nothing waits for a neighbor under the lock: links take as many frames as the
responder may send.

Only the node's own thread tells the membership of a lost neighbor. It does so before `settle`, so that `peer.lost`
agrees there with what the responder was told.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from threading import TIMEOUT_MAX, Condition, Event, Lock
from time import monotonic, sleep, thread_time
from weakref import ref

from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Respond, Responder
from decentral.interface.processor import Processor
from decentral.runtime.transport.messaging.channel import POLL_INTERVALS_S, Channel, Connection, Delivery, Receiver
from decentral.runtime.transport.messaging.message_kinds import MessageKinds
from decentral.runtime.transport.messaging.processor_budget import ProcessorBudget, prepare_thread
from decentral.runtime.transport.messaging.sent_frames import SentFrames
from decentral.runtime.transport.messaging.uplink import Uplink
from decentral.runtime.transport.neighbors import Operation


@dataclass
class _Loan:
    """What `Responses` knows of the node's method, and through it of the model."""

    responder: Responder | None
    flush: Callable[[], None] | None


class Responses:
    """Runs the responder of one node on the node's channel.

    Args:
        bytes_sent: the driver's count of bytes by node, to which this class adds.
        clock: returns the seconds since the run began.

    Attributes:
        is_used: whether the node has had a responder.
        processor: tells the responder its load, and how many threads it may use.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int], clock: Callable[[], float]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._run = channel.neighbors.run
        self._bytes_sent = bytes_sent
        self._clock = clock
        self.processor = Processor(is_concurrent=True)
        self.uplink = Uplink(lambda: [connection.link for connection in channel.connections.copy().values()])
        self.is_used = False
        self._is_closing = Event()
        # The node's own thread takes this before `_changed`. Otherwise the readers would keep it out during a burst.
        self._priority = Lock()
        self._changed = Condition()  # the lock of all fields below; the timer thread sleeps on it
        self._responder: Responder | None = None
        self._flush: Callable[[], None] | None = None
        self._is_answering = False  # true from `respond` until `stop` or `close`
        self._has_answered = False  # whether a background thread has worked since the last `respond`
        self._arrived: deque[Delivery] = deque()  # messages wait here while answering is stopped or paused
        self._linked: dict[int, SentFrames] = {}  # by neighbor; a link stays until the responder is told of its loss
        self._ended: set[Connection] = set()  # connections that are closed or broken, for `check`
        self._kinds = MessageKinds(())
        self._alarm_s = inf  # until when the timer thread sleeps, by the node's clock
        self._error: Exception | None = None  # raised in a background thread, for `check` to raise again

    def respond(self, effect: Respond) -> None:
        """Call the responder's `settle`, and pass it all messages from now on; called by the node's own thread.

        Raises:
            MissingEnvironmentError: a link carries no messages of background threads.
            Exception: whatever `check` raises.
        """
        responder = effect.responder
        self._ensure_open(responder)
        with self._priority, self._changed:
            began_s = thread_time()
            self.check()
            self._responder = responder
            self._flush = effect.flush
            self._is_answering = True
            responder.is_held_back = self._budget.is_limit
            responder.line_rate = self.uplink.measure_rate()
            self._follow_links()
            self._send(responder.settle(self._clock()))
            # Steps alone must not use up the budget, or no message would be answered.
            self._budget.charge_step(thread_time() - began_s if self._has_answered else 0.0, responder.budget)
            self._has_answered = False
            self._set_alarm()

    def flush(self) -> None:
        """Let the responder of a node that has taken its last step bring the model up to date."""
        if self._flush is not None:
            with self._priority, self._changed:
                self._flush()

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
                self._channel.handle_end(connection, Operation("Respond", monotonic()))
            self._ended = {*filter(self._channel.is_current, self._ended)}

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep all other threads from calling the responder within the context; messages wait meanwhile."""
        with self._priority, self._changed:
            yield

    @contextmanager
    def lend_responder(self) -> Iterator[object]:
        """Within the context, refer to the responder only through the yielded object, and let messages wait.

        The threads would otherwise keep the model alive. If that object is collected, no message is answered any more.
        """
        with self.hold():
            loans = [_Loan(self._responder, self._flush)]  # a list, so that this frame can let go of it
            reference = ref(loans[0])
            self._responder = None
            self._flush = None
            try:
                yield loans.pop()
            finally:
                if (loan := reference()) is None:
                    self._is_answering = False
                else:
                    self._responder = loan.responder
                    self._flush = loan.flush

    def stop(self) -> None:
        """Keep all messages from the responder until the next `respond`; called by the node's own thread."""
        with self._changed:
            self._is_answering = False
        self.flush()
        self._flush = None

    @property
    def is_busy(self) -> bool:
        """Whether the responder may send though no message arrives: at its `wake_s`, or once it is told of a loss."""
        with self._changed:
            return self._wake_s < inf or any(sent.connection.fault for sent in self._linked.values())

    @property
    def _may_answer(self) -> bool:
        return self._is_answering and self._error is None and not self._neighbors.is_evicted

    @property
    def _wake_s(self) -> float:
        return self._responder.wake_s if self._responder is not None and self._may_answer else inf

    @property
    def _due_s(self) -> float:
        """The time at which the timer thread next has work that the budget allows, by the node's clock."""
        now_s = self._clock()
        work_s = now_s if self._arrived and self._may_answer else self._wake_s
        pause_end_s = now_s + self._budget.paused_until_s - monotonic()
        return max(work_s, pause_end_s)

    def _ensure_open(self, responder: Responder) -> None:
        """Open the channel and start the timer thread, at the first Respond."""
        if self.is_used:
            return
        self._channel.require_links(
            lambda link: link.supports_pushes,
            "does not support messages from background threads here; use transport: gloo",
        )
        self._budget = ProcessorBudget(self.processor, self._read_link_s)
        self._kinds = MessageKinds(responder.kinds)
        receiver = Receiver("responses", self._kinds.by_signature, self._deliver, self._end, depth=responder.depth)
        self._channel.open(receiver)
        self._timer = self._channel.start_thread("timer", self._run_timer)
        self.is_used = True

    def _read_link_s(self) -> float:
        return sum(connection.link.background_s for connection in self._channel.connections.values())

    def _follow_links(self) -> None:
        """Forget the links that the node has dropped, and add the links that it has made since."""
        for neighbor, sent in [*self._linked.items()]:
            if not self._channel.is_current(sent.connection):
                self._unlink(neighbor)
        for neighbor, connection in self._channel.connections.items():
            if neighbor not in self._linked and self._channel.is_current(connection):
                self._linked[neighbor] = SentFrames(connection)

    def _unlink(self, neighbor: int) -> None:
        """Forget the link to a neighbor, and tell the responder of the loss."""
        self._linked.pop(neighbor).abandon()
        if self._is_answering:
            self._call(Message(neighbor, SENDER_DIED, ()))

    def _deliver(self, delivery: Delivery) -> None:
        """Queue a message, and answer the oldest at once unless the budget pauses; called by the link's reader."""
        with self._take_lock():
            self._arrived.append(delivery)
            if self._budget.paused_until_s <= monotonic():
                self._work(self._pass_message)
            self._set_alarm()

    def _end(self, connection: Connection) -> None:
        """Note that a connection has ended; with `survive`, tell the responder of a fault at once."""
        with self._changed:
            self._ended.add(connection)
            if self._run.survive and connection.fault is not None:
                self._work(lambda: self._report_loss(connection))
                self._set_alarm()

    def _report_loss(self, connection: Connection) -> None:
        """Give the responder the remaining messages of a broken connection, and then SENDER_DIED."""
        while any(delivery.connection is connection for delivery in self._arrived):
            self._pass_message()
        sent = self._linked.get(connection.neighbor)
        if sent is not None and sent.connection is connection:
            self._unlink(connection.neighbor)

    def _run_timer(self) -> None:
        pause_s = POLL_INTERVALS_S[0]
        while not self._is_closing.is_set():
            pause_s = POLL_INTERVALS_S[0] if self._channel.poll() else min(2 * pause_s, POLL_INTERVALS_S[1])
            with self._take_lock():
                self._alarm_s = self._due_s
                if self._alarm_s <= self._clock():
                    self._work(self._pass_message if self._arrived else self._wake_responder)
                elif not self._is_closing.is_set():
                    longest_s = pause_s if self._channel.polled else TIMEOUT_MAX
                    self._changed.wait(min(self._alarm_s - self._clock(), longest_s))

    def _set_alarm(self) -> None:
        """Wake the timer thread if work is due before it would wake by itself."""
        due_s = self._due_s
        if due_s < self._alarm_s:
            self._alarm_s = due_s
            self._changed.notify()

    @contextmanager
    def _take_lock(self) -> Iterator[None]:
        """Hold the lock within the context, but let the node's own thread go first."""
        with self._priority:
            pass
        with self._changed:
            yield

    def _work(self, action: Callable[[], None]) -> None:
        """Run an action in a background thread, and charge its time; do nothing while answering is stopped.

        An error is kept for `check`, which raises it in the node's own thread.
        """
        if self._responder is None or not self._may_answer:
            return
        began_s = monotonic()
        try:
            prepare_thread()
            action()
        except Exception as error:  # noqa: BLE001  `check` raises it
            self._error = error
        self._has_answered = True
        self._budget.charge_work(monotonic() - began_s, self._responder.budget)

    def _pass_message(self) -> None:
        """Give the responder the oldest message that has arrived."""
        assert self._responder is not None
        delivery = self._arrived.popleft()
        connection = delivery.connection
        neighbor = connection.neighbor
        if self._channel.is_current(connection):
            if neighbor in self._linked and self._linked[neighbor].connection is not connection:
                self._unlink(neighbor)
            if neighbor not in self._linked:
                self._linked[neighbor] = SentFrames(connection)
            self._linked[neighbor].release_read(delivery.header.round)  # that field counts the frames read
            self._call(self._kinds.build_message(delivery, self._responder.kinds))
        connection.link.release(delivery.frame)
        connection.read_count += 1  # last, so that whoever counts the message as read also counts its answers as sent

    def _wake_responder(self) -> None:
        self._call(None)

    def _call(self, message: Message | None) -> None:
        """Give the responder a message, or None at its `wake_s`, and send its answers."""
        assert self._responder is not None
        self._send(self._responder.respond(message, self._clock()))

    def _send(self, outgoing: Outgoing) -> None:
        for neighbor, payload in outgoing:
            if (kind := self._kinds.find_signature(payload)) is None:
                raise RuntimeError(
                    f"node {self._run.node} sent a message of a kind that is not in its responder's `kinds`"
                )
            sent = self._linked.get(neighbor)
            if sent is None:
                if not self._run.survive:
                    raise RuntimeError(f"node {self._run.node} has no link to node {neighbor}, which it responds to")
                continue
            connection = sent.connection
            if connection.is_open:
                read_count = connection.next_sequence  # sent in place of a round; see `SentFrames`
                header = self._channel.build_header(read_count, connection.sent_count, kind, payload)
                sent.send(header, payload)
                self._bytes_sent[self._run.node] += header.counted_bytes

    def close(self, graceful: bool) -> None:
        """Send a close frame to all neighbors, and read on until theirs have arrived."""
        deadline = self._channel.begin_close(graceful)
        with self._changed:
            self._is_answering = False
            self._is_closing.set()
            self._changed.notify()
            self._follow_links()
        self._timer.join()
        sending = [sent for sent in self._linked.values() if sent.connection.fault is None]
        for sent in sending:
            sent.send(self._channel.build_close_header(sent.connection.sent_count, graceful), ())
        while sending or self._channel.polled:
            left_s = deadline - monotonic()
            if left_s <= 0:
                break
            self._channel.poll()
            for sent in sending:
                sent.release_read(sent.connection.sent_count, timeout_s=max(left_s, 0.01))
            sending = [sent for sent in sending if not sent.is_empty]
            sleep(POLL_INTERVALS_S[0])
        self._channel.join(deadline)

    def release(self) -> None:
        """Drop the responder and all frames, once the links are closed."""
        with self._changed:
            self._responder = None
            self._flush = None
            self._kinds = MessageKinds(())
            self._arrived.clear()
            self._linked.clear()
