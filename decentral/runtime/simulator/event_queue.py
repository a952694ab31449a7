"""The events of a simulation in the order of virtual time. At equal times: arrivals, then steps, then polls."""

from collections.abc import Callable, Iterable
from enum import IntEnum
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple


class Phase(IntEnum):
    """Order of events at the same time.

    Messages without latency arrive before any node polls, whichever node is simulated first. Nodes that poll at the
    same time see the same messages, since none goes on before all have polled.
    """

    ARRIVE = 0
    RESUME = 1
    POLL = 2


_NEVER_CANCELLED = -1  # in place of an event's incarnation


class Event(NamedTuple):
    """Something that happens at a node at a virtual time. Events are ordered by their first three fields."""

    at_s: float
    phase: Phase
    order: int  # counts scheduled events, so that at equal time and phase the earlier scheduled event comes first
    node: int
    incarnation: int  # how often the node had gone down; the event is dropped if it goes down again
    action: Callable[[float], None]  # called with `at_s`


class EventQueue:
    """The events of a simulation that are still to happen.

    Attributes:
        now_s: time of the event that was popped last.
    """

    def __init__(self, nodes: int) -> None:
        self.now_s = 0.0
        self._incarnations = [0] * nodes
        self._events: list[Event] = []  # a heap
        self._background_events: list[Event] = []  # a heap
        self._scheduled_count = 0

    def schedule(
        self, at_s: float, phase: Phase, node: int, action: Callable[[float], None], *, cancellable: bool = True
    ) -> None:
        """Schedule the call `action(at_s)`, unless `at_s` is infinite.

        Args:
            cancellable: whether the event is dropped if its node goes down first; see `cancel_events`.
        """
        if at_s == inf:
            return
        self._scheduled_count += 1
        incarnation = self._incarnations[node] if cancellable else _NEVER_CANCELLED
        heappush(self._events, Event(at_s, phase, self._scheduled_count, node, incarnation, action))

    def schedule_background(self, at_s: float, node: int, action: Callable[[float], None]) -> None:
        """Schedule an event that `next_s` ignores, so that it does not by itself keep the simulation running.

        The event comes before all others of its time, and is never cancelled.
        """
        if at_s < inf:
            self._scheduled_count += 1
            event = Event(at_s, Phase.ARRIVE, self._scheduled_count, node, _NEVER_CANCELLED, action)
            heappush(self._background_events, event)

    def cancel_events(self, node: int) -> None:
        """Cancel the cancellable events that have been scheduled for a node so far; called when it goes down."""
        self._incarnations[node] += 1

    def pop(self) -> Event | None:
        """Remove and return the next event, and set `now_s` to its time; return None if no event is left."""
        has_events = self._drop_cancelled()
        background = self._background_events
        if background and (not has_events or background[0].at_s <= self._events[0].at_s):
            event = heappop(background)
        elif has_events:
            event = heappop(self._events)
        else:
            return None
        self.now_s = event.at_s
        return event

    def put_back(self, events: Iterable[Event]) -> None:
        """Return popped events that have not happened to the queue, in their old order."""
        for event in events:
            heappush(self._events, event)

    def pop_polls(self, first: Event) -> list[Event]:
        """Pop all further polls at the time of the popped poll `first`; return them and `first`, sorted by node."""
        polls = [first]
        while self._drop_cancelled() and self._events[0].at_s == first.at_s and self._events[0].phase is Phase.POLL:
            polls.append(heappop(self._events))
        return sorted(polls, key=lambda event: event.node)

    @property
    def next_s(self) -> float:
        """Time of the next event that is not in the background; infinite if there is none."""
        return self._events[0].at_s if self._drop_cancelled() else inf

    def _drop_cancelled(self) -> bool:
        """Drop cancelled events from the front of the queue; return whether an event is left, background aside."""
        events = self._events
        incarnations = self._incarnations
        while events:
            first = events[0]
            if first.incarnation == _NEVER_CANCELLED or first.incarnation == incarnations[first.node]:
                return True
            heappop(events)
        return False

    def clear(self) -> None:
        """Remove all events."""
        self._events.clear()
        self._background_events.clear()
