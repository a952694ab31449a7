"""Event queue in the order of virtual time; at the same time arrivals come first, then steps, then polls."""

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


class Event(NamedTuple):
    at_s: float
    phase: Phase
    order: int  # of two events of the same phase and time, the one scheduled first comes first
    node: int
    incarnation: int  # of the node; events scheduled before it went down are dropped
    action: Callable[[float], None]


class EventQueue:
    """Events of a simulation that are still to happen."""

    def __init__(self, nodes: int) -> None:
        self.now_s = 0.0
        self.incarnations = [0] * nodes
        self._events: list[Event] = []
        self._aside: list[Event] = []
        self._foreseen = 0

    def schedule(
        self, at_s: float, phase: Phase, node: int, action: Callable[[float], None], *, for_ever: bool = False
    ) -> None:
        """Schedule an event, unless its time is infinite; with `for_ever`, keep it if the node goes down before."""
        if at_s == inf:
            return
        self._foreseen += 1
        incarnation = -1 if for_ever else self.incarnations[node]
        heappush(self._events, Event(at_s, phase, self._foreseen, node, incarnation, action))

    def schedule_background(self, at_s: float, node: int, action: Callable[[float], None]) -> None:
        """Schedule an event that runs first at its time and does not by itself keep the simulation running."""
        if at_s < inf:
            self._foreseen += 1
            heappush(self._aside, Event(at_s, Phase.ARRIVE, self._foreseen, node, -1, action))

    def pop(self) -> Event | None:
        """Remove and return the next event; None if there is none."""
        is_busy = self._skip()
        if self._aside and (not is_busy or self._aside[0].at_s <= self._events[0].at_s):
            event = heappop(self._aside)
        elif is_busy:
            event = heappop(self._events)
        else:
            return None
        self.now_s = event.at_s
        return event

    def put_back(self, events: Iterable[Event]) -> None:
        """Schedule events again that were removed and have not happened."""
        for event in events:
            heappush(self._events, event)

    def pop_polls(self, first: Event) -> list[Event]:
        """Remove and return all polls at the time of `first`, with it, in ascending order of nodes."""
        found = [first]
        while self._skip() and self._events[0].at_s == first.at_s and self._events[0].phase is Phase.POLL:
            found.append(heappop(self._events))
        return sorted(found, key=lambda event: event.node)

    @property
    def next_s(self) -> float:
        """Time of the next event that is not in the background; infinite if there is none."""
        return self._events[0].at_s if self._skip() else inf

    def _skip(self) -> bool:
        """Drop the events of nodes that went down; return whether any event is left."""
        events = self._events
        incarnations = self.incarnations
        while events:
            first = events[0]
            if first.incarnation == -1 or first.incarnation == incarnations[first.node]:
                return True
            heappop(events)
        return False

    def clear(self) -> None:
        """Remove all events."""
        self._events.clear()
        self._aside.clear()
