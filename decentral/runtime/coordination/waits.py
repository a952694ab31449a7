"""Waiting in a real process: polls a barrier or a condition, and tells the user who waits for whom."""

import logging
from collections.abc import Callable, Collection, Sequence
from time import monotonic, sleep
from typing import Any

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.coordination.barrier import Barrier, Members, Outcome, Place
from decentral.runtime.coordination.reports import Reports
from decentral.runtime.events import log_event
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.transport.store.errors import StoreError

NOTICE_S = 10.0
"""Seconds after which a wait is told to the user."""

_MOST_NAMED_NODES = 8
_NO_RUN = -2  # in place of the number of a run, for barriers at which no rank has a report


def poll(condition: Callable[[], bool], for_s: float) -> bool:
    """Call `condition` repeatedly. Return True as soon as it holds, or False after `for_s` seconds."""
    began = monotonic()
    while not condition():
        waited_s = monotonic() - began
        if waited_s > for_s:
            return False
        sleep(choose_pause(waited_s))
    return True


def choose_pause(waited_s: float) -> float:
    """Return the seconds to sleep before polling again: a twentieth of `waited_s`, between 0.5 ms and 100 ms."""
    return min(max(waited_s / 20, 5e-4), 0.1)


def attend(barrier: Barrier, while_waiting: Callable[[Barrier], None]) -> Outcome:
    """Wait for the outcome of a barrier, and call `while_waiting` before each pause."""
    while (outcome := barrier.advance(monotonic())) is None:
        while_waiting(barrier)
        sleep(choose_pause(barrier.waited_s))
    return outcome


def open_outside_run(store: Store, node: int, nodes: Collection[int], place: Place, value: Any = None) -> Barrier:
    """Return a barrier of some nodes before or after their runs, where they have no reports."""
    living = dict.fromkeys(nodes, 0)
    return Barrier(Reports(store, _NO_RUN, max(nodes) + 1), node, Members(lambda: living), place, value)


def meet_outside_run(barrier: Barrier, announcements: Announcements | None) -> dict[int, Any]:
    """Wait for all nodes at a barrier of `open_outside_run`, and return their values by node.

    Args:
        announcements: None if a long wait is expected, and so is not reported.

    Raises:
        LostNeighborError: a node did not come in time.
    """
    node = barrier.node
    call = barrier.place.call
    while_waiting = (lambda _: None) if announcements is None else LongWaits(announcements, node).tell_barrier
    try:
        outcome = attend(barrier, while_waiting)
    except StoreError as error:
        raise LostNeighborError(f"node {node} waited for the others in {call}, but node 0 is gone") from error
    if not outcome.is_complete:
        raise LostNeighborError(f"node {node} timed out waiting for node {outcome.absent} in {call}")
    return outcome.values


def name_nodes(nodes: Sequence[int]) -> str:
    """Return words such as `node 1` or `nodes 1, 2`, which name only the first few of many nodes."""
    names = ", ".join(map(str, nodes[:_MOST_NAMED_NODES]))
    return f"{'nodes' if len(nodes) > 1 else 'node'} {names}{', ...' if len(nodes) > _MOST_NAMED_NODES else ''}"


class LongWaits:
    """Tells the user of one node's long waits. Each output gets one line for each call and set of awaited nodes."""

    def __init__(self, announcements: Announcements, node: int) -> None:
        self._announcements = announcements
        self._node = node
        self._told: set[str] = set()

    def tell(self, call: str, awaited: Sequence[int], waited_s: float, **fields: float) -> None:
        """Log a wait if it has lasted for `NOTICE_S`; `fields` go into the event. Raises StoreError."""
        if waited_s < NOTICE_S or not awaited:
            return
        names = name_nodes(awaited)
        key = f"long wait/{call}/{names}"
        if key not in self._told and self._announcements.claim(key):
            line = f"node {self._node} has waited {waited_s:.0f} s for {names} in {call}"
            log_event(logging.WARNING, "long_wait", line, node=self._node, waited_s=waited_s, **fields)
        self._told.add(key)

    def tell_barrier(self, barrier: Barrier) -> None:
        """Log the wait in a barrier, if it is long."""
        self.tell(barrier.place.call, barrier.awaited, barrier.waited_s)
