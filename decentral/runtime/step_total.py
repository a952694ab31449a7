"""Count the job's step in an asynchronous run, without making any step wait.

The job's step is the sum of all nodes' steps, divided by the number of nodes. A cohort is the set of nodes that train
together at one time. When nodes come or go, the new cohort gets a count of its own, which goes on from the step that
the job has reached. So the parts of a partitioned graph advance side by side, and when they meet again, the job is at
the step of the faster part.
"""

from collections.abc import Callable
from threading import Event, Thread
from typing import NamedTuple
from zlib import crc32

from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import read_secret
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import raise_number, read_number
from decentral.runtime.transport.store.timed_store import OPTIONAL

PAUSE_S = 2e-3
"""Least number of seconds between two updates of the store."""


class _Reading(NamedTuple):
    """The count of a cohort, as last read from the store."""

    first_step: int  # the job's step at which the cohort's count was 0
    total: int  # sum of the steps that the cohort's nodes have reported
    nodes: int  # number of nodes in the cohort
    own_steps: int  # this node's steps at the time of the reading, in all cohorts


class StepTotal:
    """The job's step, from a count in the store that a background thread of each node updates after the node's steps.

    Without a secret all nodes add to one key, which the store does atomically. With a secret the store is signed, and
    the addition of a distant node would lose the race against every step of a near node. So there each node has a key
    of its own, and reads the keys of the others.

    Args:
        run_index: number of the run in the job.
        name: name of the count, the same on all nodes.
        known: the job's step at the start, as far as this node knows.
        find_cohort: returns the nodes that train together with this node, itself included; None if all nodes always do.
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
        self._own_steps = 0
        nodes = len(find_cohort()) if find_cohort else world.size
        self._reading = _Reading(first_step=known, total=0, nodes=nodes, own_steps=0)
        self._has_new_steps = Event()
        self._is_closed = Event()
        self._has_new_steps.set()
        self._thread = Thread(target=self._keep_updating, name="decentral step total", daemon=True)
        self._thread.start()

    @property
    def steps(self) -> int:
        """The job's steps, as far as this node knows."""
        return self._compute_steps(self._own_steps)

    def _compute_steps(self, own_steps: int) -> int:
        reading = self._reading
        unreported_steps = own_steps - reading.own_steps
        return reading.first_step + (reading.total + unreported_steps) // reading.nodes

    def add_step(self) -> None:
        """Count a step of this node."""
        self._own_steps += 1
        self._has_new_steps.set()

    def _keep_updating(self) -> None:
        while self._has_new_steps.wait() and not self._is_closed.is_set():
            self._has_new_steps.clear()
            self.update()
            self._is_closed.wait(PAUSE_S)
        self.update()

    def update(self) -> None:
        """Report this node's new steps, and read the others' steps. Other threads may call this only after `close`."""
        own_steps = self._own_steps
        try:
            self._reading = self._report_and_read(own_steps)
        except StoreError:
            # The store is gone. From now on, the other nodes are assumed to be as fast as this node.
            self._reading = _Reading(first_step=self._compute_steps(own_steps), total=0, nodes=1, own_steps=own_steps)
            self._is_closed.set()

    def _report_and_read(self, own_steps: int) -> _Reading:
        new_steps = own_steps - self._reading.own_steps
        if self._find_cohort is None:
            return _Reading(0, self._add_steps("all", new_steps), len(self._cohort), own_steps)
        cohort = self._find_cohort()
        has_changed = cohort != self._cohort
        self._cohort = cohort
        name = f"{crc32(repr(cohort).encode()):08x}"
        if has_changed:
            # The new cohort goes on from the step that this node has reached. Its count may be above 0 already.
            reached_step = self._compute_steps(self._reading.own_steps)
            counted_steps = self._add_steps(name, 0) // len(cohort)
            raise_number(self._store, f"{name}/first", reached_step - counted_steps)
        total = self._add_steps(name, new_steps)
        return _Reading(read_number(self._store, f"{name}/first"), total, len(cohort), own_steps)

    def _add_steps(self, name: str, steps: int) -> int:
        """Add steps of this node to the count of the cohort `name`, and return the new count."""
        if read_secret() is None:
            return int(self._store.add(name, steps))
        own_total = int(self._store.add(f"{name}/{self._rank}{OPTIONAL}", steps))
        other_keys = [f"{name}/{node}{OPTIONAL}" for node in self._cohort if node != self._rank]
        other_totals = self._store.multi_get(other_keys) if other_keys else []
        return own_total + sum(int(total or 0) for total in other_totals)

    def close(self, timeout_s: float) -> None:
        """Report the last steps, and end the thread."""
        self._is_closed.set()
        self._has_new_steps.set()
        self._thread.join(timeout_s)
