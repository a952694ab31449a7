"""Tracks what a node is doing, so that its `Membership` can tell whether it lags, and how long to wait for a neighbor.

A timeout alone would not do. Behind one node that stands still, all others come to wait, and they would give up on each
other at the same time.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

from decentral.config import Transport
from decentral.runtime.survival.protocol.notices import NO_EXCHANGE, Heartbeat
from decentral.runtime.transport.neighbors import ExchangeId

RESPONSE_S = 2.0
"""Seconds within which a running process responds."""


USUAL_STEPS = 8
"""The number of recent steps of which the longest counts as usual for a node."""


def compute_silence_s(transport: Transport) -> float:
    """Return the seconds without a sign of life after which a process is given up."""
    return max(transport.patience_s, transport.patience_s / 2 + RESPONSE_S)


@dataclass(slots=True)
class _Wait:
    """The node's wait for one neighbor's part of an exchange."""

    neighbor: int
    exchange: ExchangeId
    began_s: float
    allowed_s: float
    sent_s: float = inf  # since when the neighbor is known to have begun the exchange


class Activity:
    """The steps, exchanges and waits of one node, with their times.

    Args:
        clock: returns seconds.

    Attributes:
        begun: the last exchange that the node has begun.
        wait: the node's present wait for a neighbor, or None.
    """

    def __init__(self, transport: Transport, clock: Callable[[], float]) -> None:
        self._transport = transport
        self._clock = clock
        self._longest_gap_s = compute_silence_s(transport) / 4
        self._read_s = clock()  # when the clock was last read
        self._frozen_s = 0.0
        self._is_stepping = False
        self._is_in_collective = False
        self._step_durations_s = deque[float](maxlen=USUAL_STEPS)
        self._progressed_s = self._read_s
        self._waited_s = 0.0  # since the last exchange began
        self._begun_s = self._read_s
        self.begun = NO_EXCHANGE
        self.wait: _Wait | None = None

    def read_clock(self) -> float:
        """Return the time in seconds, minus the time for which this process was frozen, which is no neighbor's fault.

        Each tick of the membership reads the clock, so a long gap between two readings means that the process stood
        still.
        """
        last_s = self._read_s
        self._read_s = self._clock()
        self._frozen_s += max(self._read_s - last_s - self._longest_gap_s, 0.0)
        return self._read_s - self._frozen_s

    def set_stepping(self, is_stepping: bool) -> None:
        """Record the beginning or end of a step; evaluations and checkpoints between steps may take long."""
        if self._is_stepping and not is_stepping:
            self._step_durations_s.append(self.busy_s)
        self._progressed_s = self.read_clock()
        self._is_stepping = is_stepping

    def begin_exchange(self, exchange: ExchangeId) -> None:
        """Record that the node sends its part of an exchange."""
        self.begun = exchange
        self._begun_s = self.read_clock()
        self._waited_s = 0.0

    def begin_wait(self, neighbor: int, exchange: ExchangeId, allowed_s: float) -> None:
        """Record that the node waits for a neighbor, whose transfer may take `allowed_s`."""
        self.wait = _Wait(neighbor, exchange, self.read_clock(), allowed_s)

    def end_wait(self) -> None:
        """Record the end of the node's wait, if it waits."""
        if self.wait is not None:
            self._progressed_s = self.read_clock()
            self._waited_s += self._progressed_s - self.wait.began_s
            self.wait = None

    @contextmanager
    def join_collective(self) -> Iterator[None]:
        """Record that the node is in a collective of all nodes, which may take long on slow links."""
        self._is_in_collective = True
        try:
            yield
        finally:
            self._progressed_s = self.read_clock()
            self._is_in_collective = False

    @property
    def busy_s(self) -> float:
        """Seconds since the node last began or ended a step, or ended a wait; 0 while it waits for a neighbor."""
        return 0.0 if self.wait else self.read_clock() - self._progressed_s

    @property
    def is_stuck(self) -> bool:
        """Whether the node has computed for `transport.timeout_s` without progress."""
        return not self._is_in_collective and self.busy_s >= self._transport.timeout_s

    def lags(self, awaited: ExchangeId, waited_s: float) -> bool:
        """Whether this node must leave, because its step has kept a neighbor waiting for too long.

        Args:
            awaited: the exchange for which the neighbor waits.
            waited_s: how long the neighbor has waited.
        """
        if self._transport.late == "wait" or not self._is_stepping or not NO_EXCHANGE < self.begun < awaited:
            return False
        # A neighbor that has just rejoined waits for a later round, and so also during this node's earlier steps.
        waited_s = min(waited_s, self.read_clock() - self._begun_s)
        own_delay_s = waited_s - self._waited_s  # the time that this node had to wait itself is another node's fault
        return min(2 * self.busy_s, own_delay_s) >= self._transport.patience_s

    @property
    def _stalled_s(self) -> float:
        """Seconds for which the node has been busy beyond twice its usual step."""
        return self.busy_s - 2 * max(self._step_durations_s, default=0.0)

    def holds_up(self, waited_s: float) -> bool:
        """Whether a node of an asynchronous run must leave, because others have waited `waited_s` for its last step."""
        is_patient = self._transport.late == "wait" or not self._is_stepping
        patience_s = self._transport.timeout_s if is_patient else self._transport.patience_s
        return min(self._stalled_s, waited_s) >= patience_s

    def stalls_beside(self, heartbeat: Heartbeat) -> bool:
        """Whether a step of an asynchronous run has stood still for `timeout_s`, while a neighbor trains on."""
        is_stalled = self._is_stepping and bool(self._step_durations_s) and self._stalled_s >= self._transport.timeout_s
        return is_stalled and heartbeat.busy_s < self._stalled_s / 2

    def build_heartbeat(self, neighbor: int) -> Heartbeat:
        """Return the heartbeat for a neighbor, which says how long this node has waited for it, if it does."""
        if self.wait is None or self.wait.neighbor != neighbor:
            return Heartbeat(self.begun, self.is_stuck, busy_s=round(self.busy_s, 1))
        return Heartbeat(self.begun, False, self.wait.exchange, self.read_clock() - self.wait.began_s)

    def has_waited_too_long(self, neighbor: int, heartbeat: Heartbeat, nodes: int) -> bool:
        """Whether this node waits for a neighbor and must give it up, given the neighbor's last heartbeat."""
        wait = self.wait
        if wait is None or wait.neighbor != neighbor:
            return False
        now_s = self.read_clock()
        if wait.exchange <= heartbeat.begun:  # only from then on can the transfer be late
            wait.sent_s = min(wait.sent_s, now_s)
            return now_s >= wait.sent_s + wait.allowed_s
        if heartbeat.is_stuck:  # it sends nothing, so the time for slow links does not apply
            return now_s >= wait.began_s + min(wait.allowed_s, self._transport.timeout_s)
        # The neighbor may wait for a chain of others, each of which may use up its own timeout.
        return now_s >= wait.began_s + wait.allowed_s * nodes
