"""The job's step in an asynchronous run, without a wait in any step: the steps of all nodes over their number.

When nodes come or go, the count goes on from the step that the job has reached, with the nodes that train from then on.
Each such cohort has a count of its own. So the parts of a partition advance side by side, and when they meet, the job
is where the faster one is.
"""

from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread
from typing import NamedTuple
from zlib import crc32

from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import read_secret
from decentral.runtime.transport.store.operations import raise_number, read_number
from decentral.runtime.transport.store.timed_store import OPTIONAL

PAUSE_S = 2e-3
"""Seconds between two updates at least."""


class _Reading(NamedTuple):
    """What the store has last said of a cohort."""

    first: int  # the job's step at which its count is 0
    total: int  # of its nodes' steps
    nodes: int
    own: int  # this node's steps so far, in any cohort


class StepTotal:
    """A count in the store, which a thread of each node updates after its steps.

    Without a secret all nodes add to one key, which the store does atomically. In a signed store a far node's addition
    would lose against each step of a near one, so there each node has a key of its own, and reads those of the others.

    Args:
        name: of the count, the same at all nodes.
        known: the job's steps so far, as far as this node knows.
        find_cohort: returns the nodes that train together with this one; None if that is always all.
    """

    def __init__(
        self,
        world: World,
        run_index: int,
        name: str,
        known: int = 0,
        find_cohort: Callable[[], tuple[int, ...]] | None = None,
    ) -> None:
        self._rank = world.rank
        self._store = world.run_store(run_index, f"step totals/{name}")
        self._find_cohort = find_cohort
        self._cohort = () if find_cohort else tuple(range(world.size))
        self._own = 0
        self._reading = _Reading(known, 0, len(find_cohort() if find_cohort else self._cohort), 0)
        self._has_news = Event()
        self._is_closed = Event()
        self._has_news.set()
        self._thread = Thread(target=self._report, name="decentral step total", daemon=True)
        self._thread.start()

    @property
    def steps(self) -> int:
        """The job's steps, as far as this node knows."""
        return self._compute_steps(self._own)

    def _compute_steps(self, own: int) -> int:
        reading = self._reading
        return reading.first + (reading.total + own - reading.own) // reading.nodes

    def add_step(self) -> None:
        """Count a step of this node."""
        self._own += 1
        self._has_news.set()

    def _report(self) -> None:
        while self._has_news.wait() and not self._is_closed.is_set():
            self._has_news.clear()
            self.update()
            self._is_closed.wait(PAUSE_S)
        self.update()

    def update(self) -> None:
        """Report this node's new steps and read the others'; from outside only after `close`."""
        own = self._own
        with suppress(RuntimeError):
            self._reading = self._read(own)
            return
        # The store is gone: the others are taken to be as fast as this node.
        self._reading = _Reading(self._compute_steps(own), 0, 1, own)
        self._is_closed.set()

    def _read(self, own: int) -> _Reading:
        if self._find_cohort is None:
            return _Reading(0, self._add_steps("all", own - self._reading.own), len(self._cohort), own)
        cohort = self._find_cohort()
        before = self._cohort
        self._cohort = cohort
        name = f"{crc32(repr(cohort).encode()):08x}"
        if cohort != before:
            reached = self._compute_steps(self._reading.own)
            raise_number(self._store, f"{name}/first", reached - self._add_steps(name, 0) // len(cohort))
        total = self._add_steps(name, own - self._reading.own)
        return _Reading(read_number(self._store, f"{name}/first"), total, len(cohort), own)

    def _add_steps(self, name: str, steps: int) -> int:
        """Add some steps of this node to the count of its cohort, and return that."""
        if read_secret() is None:
            return int(self._store.add(name, steps))
        own_total = int(self._store.add(f"{name}/{self._rank}{OPTIONAL}", steps))
        other_keys = [f"{name}/{node}{OPTIONAL}" for node in self._cohort if node != self._rank]
        return own_total + sum(int(count or 0) for count in (self._store.multi_get(other_keys) if other_keys else ()))

    def close(self, timeout_s: float) -> None:
        """Report the last steps, and end the thread."""
        self._is_closed.set()
        self._has_news.set()
        self._thread.join(timeout_s)
