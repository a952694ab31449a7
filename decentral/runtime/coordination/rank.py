"""`Coordination`: a real rank's means to agree with the other ranks of one run. The script's thread calls it."""

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, TypeVar

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.coordination import barrier as barriers
from decentral.runtime.coordination.barrier import Absence, Barrier, Members, Outcome, Place
from decentral.runtime.coordination.data_position import DataPosition
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.coordination.loop_end import LoopEnd
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.waits import attend, poll
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import add_prefix, decide, read_values

T = TypeVar("T")

SAME_NUMBER = "take the same number of steps on every rank, or call decentral.finish_steps(model) after the last one"
_LEARNING_S = 15.0  # for which a node that is evicted waits for the outcome of the others' barrier


class Coordination:
    """Barriers and decisions of one rank in one run. The methods raise StoreError if the store is gone.

    A rank meets its counterparts, the ranks with the same index in the other nodes. Decisions hold for all ranks.

    Args:
        reporter: sends this rank's report.
        ending: how the job ends.
        members: the nodes that take part.
    """

    def __init__(self, reporter: Reporter, ending: Ending, members: Members) -> None:
        self.reporter = reporter
        self.reports = reporter.reports
        self.ending = ending
        self.members = members
        self._node = reporter.node
        self._open_numbers: dict[str, int] = {}  # by repeated place, the first barrier that may be open

    def open_barrier(self, place: Place, value: Any = None, among: Collection[int] | None = None) -> Barrier:
        """Return a barrier for a caller that has other work while it waits; it advances the barrier within `attend`.

        Args:
            among: the nodes that meet; by default all.
        """
        members = self.members
        if among is not None:
            members = members._replace(list_living=lambda: _select(self.members.list_living(), among))
        return Barrier(self.reports, self._node, members, place, value, self._open_numbers.get(place.name, 0))

    def meet(self, place: Place, value: Any = None, among: Collection[int] | None = None) -> Outcome:
        """Wait for the other nodes at a place, by the rule of `barrier.py`; the arguments are as for `open_barrier`.

        Raises:
            LostNeighborError: the error of some rank has ended the job meanwhile.
        """
        barrier = self.open_barrier(place, value, among)
        with self.attend(barrier) as while_waiting:
            outcome = attend(barrier, while_waiting)
        if place.is_repeated:
            self._open_numbers[place.name] = barrier.number
        return outcome

    def meet_if_all_come(self, place: Place, value: Any = None) -> dict[int, Any] | None:
        """Return the values of all nodes at a call that a node may also pass by; None if one is past it or gone.

        Raises:
            LostNeighborError: a node is silent, or as in `meet`.
        """
        outcome = self.meet(place, value)
        if outcome.absence is Absence.SILENT:
            self.require_all(place, outcome)
        return outcome.values if outcome.is_complete else None

    def meet_or_learn(self, place: Place, value: Any = None) -> dict[int, Any]:
        """Return the values of the living nodes at a place, also to a node that is evicted or comes later.

        A node that hears nothing of the others gets its own value alone.

        Raises:
            LostNeighborError: a node has ended or is silent, or as in `meet`.
        """
        with suppress(StoreError):  # the store is gone
            outcome = self.meet(place, value)
            if outcome.absence is not Absence.LOST:
                self.require_all(place, outcome)
                return outcome.values
            barrier = self.open_barrier(place)
            poll(lambda: barrier.read_outcome() is not None, _LEARNING_S)
            return (barrier.read_outcome() or outcome).values
        return {self._node: value}

    @contextmanager
    def attend(self, barrier: Barrier, *, asks_at_once: bool = False) -> Iterator[Callable[[Barrier], None]]:
        """Yield a function to call while a barrier is open. It raises LostNeighborError if the job has failed.

        Args:
            asks_at_once: whether to ask the absent ranks for fresh reports at the first call, and not after `LOOK_S`.
        """
        is_asking = False
        checked_s = -inf if asks_at_once else 0.0

        def while_waiting(_: Barrier) -> None:
            nonlocal is_asking, checked_s
            if barrier.waited_s < checked_s + barriers.LOOK_S:
                return
            checked_s = barrier.waited_s
            if not is_asking:
                is_asking = True
                self.reports.count_waiting(1)
            if (failure := self.ending.find_failure()) is not None:
                raise LostNeighborError(f"{self._describe_wait(barrier.place)}, but {failure.text}")

        try:
            with self.reporter.wait_in(barrier):
                yield while_waiting
        finally:
            if is_asking:
                with suppress(StoreError):
                    self.reports.count_waiting(-1)

    def _describe_wait(self, place: Place) -> str:
        return f"node {self._node} is waiting in {place.call} for all other nodes"

    def require_all(self, place: Place, outcome: Outcome) -> None:
        """Raise LostNeighborError, with the reason and a remedy, unless a barrier is complete."""
        if outcome.is_complete:
            return
        absent = f"node {outcome.absent}"
        if (failure := self.ending.find_failure()) is not None:
            reason = failure.text
        elif outcome.absence is Absence.PAST:
            raise LostNeighborError(
                f"node {self._node} is in {place.call} after {self.reporter.report.steps} steps, but another node "
                f"takes more steps; {SAME_NUMBER}; every rank must also make this call"
            )
        elif outcome.absence is Absence.SILENT:
            reason = f"{absent} has made no progress for {place.patience_s:g} s (timeout_s); every rank must call it"
        elif outcome.absence is Absence.ENDED and (report := self.reports.read(outcome.absent)) is not None:
            reason = f"{absent} finished after {report.steps} steps"
        else:
            reason = f"{absent} has failed"
        raise LostNeighborError(f"{self._describe_wait(place)}, but {reason}")

    def explain_loss(self, error: LostNeighborError, neighbors: Collection[int] = ()) -> LostNeighborError:
        """Return an error that says why one of `neighbors` was lost, or `error` itself if no rank has told why."""
        if (failure := self.ending.find_failure()) is not None:
            return LostNeighborError(f"node {self._node} is stopping because {failure.text}")
        with suppress(StoreError):  # the store may have ended with its process
            for neighbor, report in zip(neighbors, self.reports.read_many(neighbors), strict=True):
                if report is not None and report.has_finished:
                    return LostNeighborError(
                        f"node {neighbor} finished after {report.steps} steps, but node {self._node} takes more steps; "
                        f"{SAME_NUMBER}"
                    )
        return error

    def decide(self, name: str, value: T) -> T:
        """Propose a value, which must be fit for JSON, and return the first that any rank has proposed by this name."""
        return decide(self._open_part("decisions"), name, value)

    def post(self, board: str, value: Any) -> None:
        """Replace this node's value on a board, for other nodes to read when they like; it must be fit for JSON."""
        self.reports.store.set(self.reports.name_key(f"{board}/{self._node}"), json.dumps(value))

    def read_posts(self, board: str, nodes: Sequence[int]) -> dict[int, Any]:
        """Return the latest value of each of these nodes that has posted on a board. No node is waited for."""
        texts = read_values(self.reports.store, [self.reports.name_key(f"{board}/{node}") for node in nodes])
        return {node: json.loads(text) for node, text in zip(nodes, texts, strict=True) if text}

    def _open_part(self, name: str) -> Store:
        return add_prefix(self.reports.store, f"runs/{self.reports.run}/{name}")

    def open_loop_end(self, loop: int, step: int) -> LoopEnd:
        """Return the agreement on the end of a loop, which this rank ends at the job's step `step`."""
        return LoopEnd(self._open_part(f"loop ends/{loop}"), step)

    def open_data_position(self, *, shares_work: bool) -> DataPosition:
        """Return this node's position in its data; see `DataPosition`."""
        store = self._open_part(f"data/{self.reports.index}")
        return DataPosition(store, self._node, self.reports.nodes, shares_work=shares_work)

    def open_job_step(self, loop: int, known: int) -> JobStep:
        """Return a count of the job's steps in a loop or segment, from the `known` step on."""
        store = self._open_part(f"steps/{self.reports.index}/{loop}")
        return JobStep(store, self._node, self.members.list_living, self.members.is_job, known)

    def count_job_steps(self, loop: int, known: int) -> JobStep:
        """Return what `open_job_step` does, and have the reporter's thread update it after each step."""
        count = self.open_job_step(loop, known)
        self.reporter.follow_steps(count)
        return count

    def read_job_step(self) -> int:
        """Return the largest step that another node has trained to, among those that are not known as dead."""
        others = [node for node in range(self.reports.nodes) if node != self._node and not self.members.is_dead(node)]
        return self.reports.read_job_step(others)

    def report_finished(self, steps: int) -> None:
        """Tell the other ranks that this node ends normally, after a number of steps."""
        self.reporter.report.steps = steps
        self.reporter.report.has_finished = True
        with suppress(StoreError):  # the store may have ended with its process
            self.reporter.send()


def _select(living: Mapping[int, int], among: Collection[int]) -> dict[int, int]:
    return {node: living[node] for node in among if node in living}
