"""Counts the job's step in an asynchronous run: the sum of all nodes' steps, divided by the number of nodes.

Each connected component of the living nodes has a count of its own. When nodes come or go, the new component continues
from the step that the job has reached. So the parts of a divided job advance side by side. When they meet again, the
part that is the job (`survival/quorum.py`) keeps its step; if both are, the faster one does.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple
from zlib import crc32

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.secret import read_secret
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import is_replicated, raise_number, read_values

SETTLING_STEPS = 20
"""Steps after which a component that is the job counts as that, even if all its nodes have come from minorities."""


class _Reading(NamedTuple):
    """The count of a component, as last read from the store."""

    first_step: int  # the job's step at which the component's count was 0
    total: int  # sum of the steps that the component's nodes have reported
    nodes: int  # number of nodes in the component
    own_steps: int  # this node's steps at the time of the reading, in all components


class JobStep:
    """One node's count of the job's steps. `add_step` and `steps` never use the store; `update` does.

    All nodes add to one key, unless the store is signed. There the addition of a distant node would lose the race
    against every step of a near node, so each node has a key of its own.

    Args:
        store: a part of the job's store that holds only this count.
        list_living: returns the incarnation of each node that trains together with this one, itself included.
        is_job: whether the part with these nodes is the job.
        known: the job's step at the start, as far as this node knows.
    """

    def __init__(
        self,
        store: Store,
        node: int,
        list_living: Callable[[], Mapping[int, int]],
        is_job: Callable[[Collection[int]], bool] = lambda _: True,
        known: int = 0,
    ) -> None:
        self._store = store
        self._node = node
        self._list_living = list_living
        self._is_job = is_job
        self._has_own_key = read_secret() is not None and not is_replicated(store)
        self._component: Mapping[int, int] = {}
        self._name = ""  # of the component's keys
        self._is_in_job = True  # whether the component is the job
        self._has_job_step = True  # whether this node's count has gone on from the job's, and not from a minority's
        self._joined_steps = 0  # this node's steps when the component began
        self._own_steps = 0
        self._is_detached = False
        self._reading = _Reading(first_step=known, total=0, nodes=max(len(list_living()), 1), own_steps=0)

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

    def update(self) -> None:
        """Report this node's new steps, and read the others' steps. Only one thread at a time may call this."""
        if self._is_detached:
            return
        try:
            self._reading = self._report_and_read(self._own_steps)
        except StoreError:
            self.detach()

    def detach(self) -> None:
        """Go on without the store, and assume that the other nodes are as fast as this node."""
        own_steps = self._own_steps
        self._reading = _Reading(first_step=self._compute_steps(own_steps), total=0, nodes=1, own_steps=own_steps)
        self._is_detached = True

    def _report_and_read(self, own_steps: int) -> _Reading:
        component = self._list_living() or self._component or {self._node: 0}
        if component != self._component:
            self._enter(component)
        total = self._add_steps(own_steps - self._reading.own_steps)
        of_job, of_any = read_values(self._store, [f"{self._name}/job's first", f"{self._name}/first"])
        if self._is_in_job and (of_job is not None or own_steps >= self._joined_steps + SETTLING_STEPS):
            self._has_job_step = True
        return _Reading(int(of_job or of_any or 0), total, len(component), own_steps)

    def _enter(self, component: Mapping[int, int]) -> None:
        """Let a new component go on from the step that this node has reached. Its count may be above 0 already."""
        self._component = component
        self._name = f"{crc32(repr(sorted(component.items())).encode()):08x}"
        self._is_in_job = self._is_job(component)
        self._has_job_step = self._has_job_step and self._is_in_job
        self._joined_steps = self._own_steps
        first_step = self._compute_steps(self._reading.own_steps) - self._add_steps(0) // len(component)
        key = "job's first" if self._has_job_step else "first"
        raise_number(self._store, f"{self._name}/{key}", first_step)

    def _add_steps(self, steps: int) -> int:
        """Add steps of this node to the component's count, and return the new count."""
        if not self._has_own_key:
            return int(self._store.add(self._name, steps))
        own_total = int(self._store.add(f"{self._name}/{self._node}", steps))
        other_keys = [f"{self._name}/{node}" for node in self._component if node != self._node]
        return own_total + sum(int(total or 0) for total in read_values(self._store, other_keys))
