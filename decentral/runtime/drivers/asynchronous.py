"""The end of an asynchronous run on a real rank, whose node serves the others once it has made its own steps.

`RankDriver` uses both classes. The run ends once all nodes have made their steps and no message is in flight, so
messages that must not be lost have arrived. A thread beside the node's own detects this: all nodes gather their message
counts repeatedly, until two successive totals are equal, as many messages are read as sent, and no node is busy
(Mattern 1987).
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from threading import Event, Thread
from time import perf_counter, sleep
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Arrival, Message, Poll, Receive
from decentral.runtime.transport.messaging.channel import Channel
from decentral.runtime.transport.messaging.messages import NodeMessages
from decentral.runtime.transport.messaging.pushes import Pushes
from decentral.runtime.transport.messaging.responses import Responses

MAX_SLOWDOWN = 100
"""How many times longer than this node another node may take for its steps before it counts as lost."""

COUNT_INTERVAL_S = 2e-3
"""Seconds between two gathers of message counts."""


class TimeOverError(Exception):
    """The run's time is over, or all nodes have made their steps, while the node waits."""


class MessageCounts(NamedTuple):
    """Messages that a node has sent and read so far; `busy` is 1 if it may send more in response to them."""

    sent: int
    read: int
    busy: int


AllGatherCounts = Callable[[Tensor, float], Tensor]
"""Called by all nodes with their `(k,)` numbers and a timeout in seconds; returns all nodes' numbers, `(nodes, k)`."""


class TerminationDetector:
    """Detects, in a thread of its own, that all nodes have made their steps and no message is in flight.

    Create it when this node has made its last step; the thread starts at once.

    Args:
        gather: gathers the counts of all nodes; raises BrokenLinkError.
        counts: returns the counts of this node.
        patience_s: seconds that the other nodes may take for their steps.
        timeout_s: seconds that each gather after the first may take.
        wake: called at the end of the run or after an error, since the node may wait for a message that never comes.
    """

    def __init__(
        self,
        node: int,
        gather: AllGatherCounts,
        counts: Callable[[], MessageCounts],
        patience_s: float,
        timeout_s: float,
        wake: Callable[[], None],
    ) -> None:
        self.over = Event()  # set at the end of the run, or if the gather of counts failed
        self.changed_at = perf_counter()  # when this node's counts were last seen to change
        self._last_counts: MessageCounts | None = None
        self._error: Exception | None = None
        self._gather = gather
        self._counts = counts
        self._wake = wake
        self._patience_s = patience_s
        self._timeout_s = timeout_s
        Thread(target=self._detect, name=f"all-through-{node}", daemon=True).start()

    def _detect(self) -> None:
        try:
            previous = self._gather_totals(self._patience_s)
            totals = self._gather_totals(self._timeout_s)
            while totals != previous or totals.sent != totals.read or totals.busy:
                sleep(COUNT_INTERVAL_S)
                previous = totals
                totals = self._gather_totals(self._timeout_s)
        except Exception as error:  # noqa: BLE001  `check` raises it
            self._error = error
        finally:
            self.over.set()
            self._wake()

    def _gather_totals(self, timeout_s: float) -> MessageCounts:
        if (own := self._counts()) != self._last_counts:
            self._last_counts = own
            self.changed_at = perf_counter()
        counts = torch.tensor(own, dtype=torch.float64, device="cpu")
        totals = self._gather(counts, timeout_s).nansum(0)  # the counts of a failed node are NaN
        return MessageCounts(*map(int, totals.tolist()))

    def check(self, _timeout_s: float) -> None:
        """Raise the error of the detection, if any: BrokenLinkError if another node is gone or took too long."""
        if self._error is not None:
            raise self._error


class MessageReceiver:
    """Receives messages and pushes for a node, and ends its waits after `timeout_s` seconds or when the run is over."""

    def __init__(
        self, channel: Channel, messages: NodeMessages, pushes: Pushes, responses: Responses, timeout_s: float
    ) -> None:
        self._channel = channel
        self._responses = responses
        self._messages = messages
        self._pushes = pushes
        self._step_timeout_s = timeout_s
        self._timeout_s = timeout_s  # infinite once the node has made its steps
        self._is_answering = True  # false once the node only discards what arrives
        self.now_s: Callable[[], float] = lambda: 0.0  # seconds since the run began
        self.is_over: Callable[[], bool] = lambda: False  # True once a waiting node should stop waiting
        self.after_wait: Callable[[], None] = lambda: None  # see `RankDriver.call_after_waits`
        self._interruption: Exception | None = None

    def begin_run(self, now_s: Callable[[], float], limit_s: float) -> None:
        """Begin a run, or a segment of one. The node's waits end when the clock `now_s` reaches `limit_s`."""
        self.now_s = now_s
        self.is_over = lambda: now_s() >= limit_s
        self._timeout_s = self._step_timeout_s
        self._is_answering = True

    def end_run(self) -> None:
        """Discard pushes that were not read. Called before any node sends again."""
        self._messages.is_waiting = False
        self._pushes.discard_all()

    def wake(self) -> None:
        """Wake a waiting node, which then checks whether to go on waiting."""
        self._messages.wake()
        self._pushes.wake()

    def receive(self, effect: Receive) -> Message | None:
        """Return the next message, or None; raises TimeOverError as `poll` does."""
        patience_s = max(effect.until_s - self.now_s(), 0.0)
        message = self._messages.receive(effect, self.is_over, self._timeout_s, patience_s)
        self.after_wait()
        if effect.wait and message is None and (effect.until_s == inf or self.is_over()):
            raise TimeOverError
        return message

    def poll(self, effect: Poll) -> Mapping[int, Arrival]:
        """Return what neighbors have pushed; raises TimeOverError if the run is over while the node waits."""
        arrivals = self._pushes.poll(effect, self.is_over, self._timeout_s)
        self.after_wait()
        if effect.wait and not arrivals and self.is_over():
            raise TimeOverError
        return arrivals

    def wait_until_over(self, detector: TerminationDetector) -> None:
        """Let later waits last until the run is over, without a timeout."""
        self.is_over = partial(self._check_end, detector)
        self._timeout_s = inf

    def count_messages(self) -> MessageCounts:
        """Count the messages and pushes that the node has sent and read."""
        sent, read = self._channel.count_frames()
        read += self._pushes.count_unread_windows()  # second, so that a frame taken meanwhile does not count twice
        busy = self._is_answering and not (self._messages.is_waiting or self._pushes.is_waiting)
        return MessageCounts(sent, read, int(busy or self._responses.is_busy))

    def interrupt(self, error: Exception) -> None:
        """Make the node raise an error in its wait for the end of the run; any thread may call this."""
        self._interruption = error
        self.wake()

    def _check_end(self, detector: TerminationDetector) -> bool:
        """Return whether all nodes have finished; raise the error of `interrupt`."""
        if self._interruption is not None:
            raise self._interruption
        return detector.over.is_set()

    def discard_until_over(self, detector: TerminationDetector) -> None:
        """Discard messages, unless a responder takes them, until all nodes have finished; raises LostNeighborError."""
        self._is_answering = False
        while not detector.over.wait(COUNT_INTERVAL_S):
            self._check_end(detector)
            self.after_wait()
            self._messages.discard_all()
            self._pushes.check_neighbors("Poll")
            self._responses.check()
            self._responses.flush()
