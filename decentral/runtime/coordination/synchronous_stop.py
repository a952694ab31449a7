"""Stops nodes that take the same steps before the same step, by a barrier in the job's store.

A node that learns of the request tells the first step that it has not begun, and the nodes stop before the largest of
these. The reporter's thread tells it in the script's place, because the script may be within a step that waits for a
node which has stopped already.
"""

from contextlib import suppress
from math import inf
from threading import Lock

from decentral.runtime.coordination.barrier import Place
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.coordination.stop import Stop
from decentral.runtime.transport.store.errors import StoreError


class SynchronousStop(Stop):
    """One rank's part in stopping one loop. The reporter's thread follows it from now on, until the next.

    It alone keeps its outcome, so that a node which rejoins or was started again ends the loop where the others have
    ended it. For that it needs the store; without it, each node that knows of the request stops by itself.

    Args:
        name: the same at all ranks, and different for each loop of a run.
        patience_s: how long a node that does not answer is waited for.
    """

    def __init__(self, coordination: Coordination, name: str, patience_s: float) -> None:
        self._coordination = coordination
        self._place = Place(f"end of {name}", "the end of its steps", patience_s)
        self._key = coordination.reports.name_key(f"requested end of {name}")
        self._lock = Lock()
        self._free_step: int | None = None  # the first that this rank has not begun; None until it calls `is_due`
        self._end: int | None = None
        self._has_answered = False
        self._is_requested = False
        coordination.reporter.follow("stop", self._look)

    def request(self, step: int) -> None:  # noqa: ARG002  `is_due` tells the step
        if not self._is_requested:
            self._is_requested = True
            with suppress(StoreError):  # the store is gone
                self._coordination.reports.store.set(self._key, "1")

    def _look(self) -> float:
        """Learn of a request, and answer it once; a task of the reporter."""
        if self._has_answered or not (self._is_requested or self._coordination.reports.store.check([self._key])):
            return inf
        self._has_answered = True
        with self._lock:
            self._is_requested = True
            step = self._free_step
        incarnation = self._coordination.members.list_living().get(self._coordination.reporter.node)
        if step is not None and incarnation is not None:
            self._coordination.open_barrier(self._place, step).arrive(incarnation)
        return inf

    def is_due(self, step: int) -> bool:
        if self._free_step is None:  # a node that has just rejoined may have been left out of the agreement
            with suppress(StoreError):
                self._look()
        with self._lock:
            if not self._is_requested:
                self._free_step = step + 1
                return False
        if self._end is None:
            self._end = max(self._coordination.meet_or_learn(self._place, step).values())
        return step >= self._end
