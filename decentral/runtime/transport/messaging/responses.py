"""Passes the messages of one node to its responder while the node computes, and sends the answers.

The reader of each link calls the responder itself. One more thread keeps its time, passes on the messages that have had
to wait for the budget, and polls the links that have no reader, also while messages wait. One lock serializes them with
the node's own thread. Nothing waits for a neighbor under that lock: links take as many frames as the responder may
send.

Only the node's own thread tells the membership of a lost neighbor. It does so before `settle`, where `peer.lost` thus
agrees with what the responder was told.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from threading import TIMEOUT_MAX, Condition, Event, Lock
from time import monotonic, sleep, thread_time

from decentral.compression.fusion.fused_pass import compile_in_background
from decentral.errors import MissingEnvironmentError
from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Respond, Responder
from decentral.interface.processor import Processor
from decentral.runtime.transport.frames import signature
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.messaging.channel import POLL_INTERVALS_S, Channel, Connection, Delivery, Receiver
from decentral.runtime.transport.messaging.processor_budget import ProcessorBudget, prepare_thread
from decentral.runtime.transport.messaging.sent_frames import SentFrames
from decentral.runtime.transport.neighbors import Operation


class Responses:
    """The responder of one node, on its channel.

    Args:
        bytes_sent: the driver's count, by node.
        clock: returns the seconds since the run began.

    Attributes:
        is_used: whether the node has had a responder.
        processor: what the responder knows of its threads.
    """

    def __init__(self, channel: Channel, bytes_sent: dict[int, int], clock: Callable[[], float]) -> None:
        self._channel = channel
        self._neighbors = channel.neighbors
        self._run = channel.neighbors.run
        self._bytes_sent = bytes_sent
        self._clock = clock
        self._turn = Lock()  # held while the node waits for the lock, which readers would take in turns for a burst
        self._changed, self._is_closing = Condition(), Event()  # the first is the lock of all that follows
        self._responder: Responder | None = None
        self._flush: Callable[[], None] | None = None
        self.processor = Processor(is_concurrent=True)
        self._is_answering = self._has_answered = self.is_used = False
        self._arrived: deque[Delivery] = deque()  # while the node does not answer, or the budget is used up
        self._linked: dict[int, SentFrames] = {}  # by neighbor, the links of whose loss the responder is not told
        self._ended: set[Connection] = set()
        self._signatures: list[int] = []  # of the kinds
        self._alarm_s = inf  # until when the timer sleeps
        self._error: Exception | None = None

    def respond(self, effect: Respond) -> None:
        """Answer the effect; raises as `check` does, and MissingEnvironmentError for an unfit link."""
        responder = effect.responder
        self._ensure_open(responder)
        with self._turn, self._changed, compile_in_background():
            began_s = thread_time()
            self.check()
            self._responder = responder
            self._flush = effect.flush
            self._is_answering = True
            responder.is_held_back = self._budget.is_limit
            self._follow_links()
            self._send(responder.settle(self._clock()))
            # Steps alone must not use up the budget, or no message would be answered.
            self._budget.charge_step(thread_time() - began_s if self._has_answered else 0.0, responder.budget)
            self._has_answered = False
            self._set_alarm()

    def flush(self) -> None:
        """Let the responder of a node that has taken its last step bring the model up to date."""
        if self._flush is not None:
            with self._turn, self._changed:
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
        """Keep all messages from the responder until the next `respond`; called by the node's own thread."""
        with self._changed:
            self._is_answering = False
        self.flush()
        self._flush = None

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

    @property
    def _due_s(self) -> float:
        """When the timer has work that the budget allows, by the node's clock."""
        now_s = self._clock()
        work_s = now_s if self._arrived and self._answers else self._wake_s
        return max(work_s, now_s + self._budget.paused_until_s - monotonic())

    def _ensure_open(self, responder: Responder) -> None:
        if self.is_used:
            return
        for neighbor, link in self._neighbors.links.items():
            if not link.supports_pushes:
                raise MissingEnvironmentError(
                    f"nodes {self._run.node} and {neighbor} are linked by {link.name}, which here carries no messages "
                    "of other threads than the node's own; use transport: gloo"
                )
        self._budget = ProcessorBudget(self.processor, self._read_link_s)
        self._signatures = [*map(signature, responder.kinds)]
        kinds = dict(zip(self._signatures, responder.kinds, strict=True))
        self._channel.open(Receiver("responses", kinds, False, self._deliver, self._end, responder.depth))
        self._timer = self._channel.start_thread("timer", self._keep_time)
        self.is_used = True

    def _read_link_s(self) -> float:
        return sum(connection.link.background_s for connection in self._channel.connections.values())

    def _follow_links(self) -> None:
        """Give up the links that the node has dropped, and take up its new ones."""
        for neighbor, sent in [*self._linked.items()]:
            if not self._channel.is_current(sent.connection):
                self._unlink(neighbor)
        for neighbor, connection in self._channel.connections.items():
            if neighbor not in self._linked and self._channel.is_current(connection):
                self._linked[neighbor] = SentFrames(connection)

    def _unlink(self, neighbor: int) -> None:
        self._linked.pop(neighbor).abandon()
        if self._is_answering:
            self._call(Message(neighbor, SENDER_DIED, ()))

    def _deliver(self, delivery: Delivery) -> None:
        with self._take_lock():
            self._arrived.append(delivery)
            if self._budget.paused_until_s <= monotonic():
                self._work(self._pass_message)
            self._set_alarm()

    def _end(self, connection: Connection) -> None:
        with self._changed:
            self._ended.add(connection)
            if self._run.survive and connection.fault is not None:
                self._work(lambda: self._report_loss(connection))
                self._set_alarm()

    def _report_loss(self, connection: Connection) -> None:
        while any(delivery.connection is connection for delivery in self._arrived):
            self._pass_message()
        sent = self._linked.get(connection.neighbor)
        if sent is not None and sent.connection is connection:
            self._unlink(connection.neighbor)

    def _keep_time(self) -> None:
        pause_s = POLL_INTERVALS_S[0]
        while not self._is_closing.is_set():
            pause_s = POLL_INTERVALS_S[0] if self._channel.poll() else min(2 * pause_s, POLL_INTERVALS_S[1])
            with self._take_lock():
                self._alarm_s = self._due_s
                if self._alarm_s <= self._clock():
                    self._work(self._pass_message if self._arrived else lambda: self._call(None))
                elif not self._is_closing.is_set():
                    longest_s = pause_s if self._channel.polled else TIMEOUT_MAX
                    self._changed.wait(min(self._alarm_s - self._clock(), longest_s))

    def _set_alarm(self) -> None:
        """Wake the timer if it has work sooner than it knows."""
        if (due_s := self._due_s) < self._alarm_s:
            self._alarm_s = due_s
            self._changed.notify()

    @contextmanager
    def _take_lock(self) -> Iterator[None]:
        """Hold the lock within the context, but let the node's own thread go first."""
        with self._turn:
            pass
        with self._changed:
            yield

    def _work(self, action: Callable[[], None]) -> None:
        """Act in another thread than the node's own, which is left any error; not while the node does not answer."""
        if self._responder is None or not self._answers:
            return
        began_s = monotonic()
        try:
            prepare_thread()
            with compile_in_background():  # a step would wait for the lock
                action()
        except Exception as error:  # noqa: BLE001  `check` raises it
            self._error = error
        self._has_answered = True
        self._budget.charge_work(monotonic() - began_s, self._responder.budget)

    def _pass_message(self) -> None:
        """Give the responder the oldest message that has arrived."""
        assert self._responder is not None
        connection, header, frame, views = self._arrived.popleft()
        neighbor = connection.neighbor
        if self._channel.is_current(connection):
            if neighbor in self._linked and self._linked[neighbor].connection is not connection:
                self._unlink(neighbor)
            if neighbor not in self._linked:
                self._linked[neighbor] = SentFrames(connection)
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
