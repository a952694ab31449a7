"""Lets a rank that loads weights, saves, or skips a step find out whether all other ranks do the same.

The ranks vote through the job's store, and only when they do such a thing, so ordinary steps cost no message. With a
synchronous method, a rank that has gone past the step will not vote any more (`have_all_come`, `gather_votes`). The
steps of asynchronous nodes cannot be compared in this way, so these nodes use `AsynchronousBallots`.
"""

import json
from time import monotonic
from typing import NamedTuple

from decentral.errors import LostNeighborError
from decentral.runtime.launch.step_counts import LOOK_S, StepCounts, poll
from decentral.runtime.launch.world import World
from decentral.runtime.transport.survival.liveness import Liveness

STANDSTILL_S = 4.0
"""Seconds without a step of any other rank, after which a node of an asynchronous method expects no further vote."""
STEPS_TO_VOTE = 3
"""Steps that each other node of an asynchronous method may take, on average, until it votes too."""
_INCOMPLETE = "incomplete"  # the result of a ballot in which not all nodes have voted


class Vote(NamedTuple):
    """What a rank tells the other ranks about its weights, so that all decide alike on a restart."""

    node: int
    is_changed: bool  # the weights were loaded or changed
    is_stale: bool  # the algorithm's state belongs to earlier weights
    can_withdraw: bool  # the round under way has neither changed nor sent anything
    fingerprint: str  # equal for equal weights


def gather_votes(world: World, counts: StepCounts, number: int, step: int, vote: Vote) -> list[Vote] | None:
    """Cast `vote`, and return all ranks' votes sorted by node; None if a rank has taken the step without voting.

    Args:
        number: number of the model among those that the job has wrapped.
        step: number of steps that this process has taken with the model.

    Raises:
        LostNeighborError: a rank failed, or did not reach the step in time.
    """
    store = world.run_store(number, f"start/{step}")
    store.append("votes", json.dumps(vote) + "\n")  # type: ignore[attr-defined]
    if not have_all_come(world, counts, number, f"start/{step}", step):
        return None
    return sorted(Vote(*json.loads(line)) for line in store.get("votes").splitlines())


def have_all_come(world: World, counts: StepCounts, number: int, place: str, step: int) -> bool:
    """Wait until all ranks have come to `place`; return False if a rank has taken the step without coming there.

    Args:
        number: number of the model among those that the job has wrapped.
        place: names a point within the step; no other point or step may use the same name.
        step: number of steps that this process has taken with the model.

    Raises:
        LostNeighborError: a rank failed, or did not reach the step in time.
    """
    liveness = Liveness(world.store)

    def has_lost_ranks() -> bool:  # a rank that has come back counts its steps differently
        ranks = range(world.size) if world.transport.survive else ()
        return any(map(liveness.read_version, ranks))

    store = world.run_store(number, place)
    began = monotonic()
    store.add("ranks", 1)

    def have_all() -> bool:
        return bool(store.add("ranks", 0) == world.size)

    def is_decided() -> bool:
        # The key "voters" is written only once, with "all" or "some", so all ranks read the same decision.
        return bool(store.check(["voters"]) or (have_all() and store.compare_set("voters", "", "all")))

    if not poll(is_decided, LOOK_S):
        with counts.ask():
            while not poll(is_decided, LOOK_S):
                if counts.read_steps(number) > step or counts.has_ended(number) or has_lost_ranks():
                    store.compare_set("voters", "", "some")  # no effect if the last rank has come meanwhile
                elif monotonic() - began > world.transport.timeout_s:
                    raise LostNeighborError(
                        f"node {world.rank} waited {world.transport.timeout_s:g} s for the others to reach its step; "
                        "every rank must take the same steps"
                    )
                elif (failure := counts.find_failure()) is not None:
                    raise LostNeighborError(f"node {world.rank} ends, since {failure}")
    # A replica of the store may have the decision before it has what each rank has written.
    return store.get("voters") == b"all" and poll(have_all, world.transport.timeout_s)


class AsynchronousBallots:
    """Finds out whether all nodes of an asynchronous method take an action, although their steps differ.

    Ballots are numbered, and only one is open at a time. A node votes in the open ballot and waits for the other nodes.
    It closes the ballot without their votes if they go on training, or if they stand still, as they do in a collective
    of the script that waits for this node.

    Args:
        number: number of the model among those that the job has wrapped.
        subject: names the action, such as "save" or "load".
    """

    def __init__(self, world: World, counts: StepCounts, number: int, subject: str) -> None:
        self._world = world
        self._counts = counts
        self._number = number
        self._store = world.run_store(number, f"ballots/{subject}")
        self._ballot = 0  # all earlier ballots are closed

    def vote(self, step: int | None, *, says_yes: bool = True, is_patient: bool = True) -> int | None:
        """Cast this node's vote, and return how many nodes have said yes; None unless all living nodes have voted.

        Args:
            step: number of steps that this process has taken; None where the ranks' numbers cannot be compared.
            says_yes: this node's vote.
            is_patient: whether to wait for the other nodes longer than `LOOK_S`.
        """
        while self._is_closed():
            self._ballot += 1
        self._store.add(f"{self._ballot}/yes", int(says_yes))
        self._store.add(f"{self._ballot}/ranks", 1)
        if not poll(self._close_if_complete, LOOK_S) and is_patient:
            self._wait_for_votes(step)
        result = self._close(_INCOMPLETE)
        # Each rank of a node votes with its counterparts in the other nodes, so the results may differ within the node.
        if self._world.ranks.any("a save or a load", result == _INCOMPLETE):
            return None
        return int(result)

    def _is_closed(self) -> bool:
        return self._store.check([f"{self._ballot}/result"])

    def _close_if_complete(self) -> bool:
        """Close the ballot if all living nodes have voted; return whether it is closed."""
        if self._is_closed():
            return True
        if self._store.add(f"{self._ballot}/ranks", 0) < self._count_living_nodes():
            return False
        self._close(str(self._store.add(f"{self._ballot}/yes", 0)))
        return True

    def _close(self, result: str) -> str:
        """Close the ballot with `result`, unless it is closed already; return the ballot's final result."""
        return self._store.compare_set(f"{self._ballot}/result", "", result).decode()

    def _count_living_nodes(self) -> int:
        if not self._world.transport.survive:
            return self._world.size
        liveness = Liveness(self._world.store)
        return sum(not liveness.is_dead(rank) for rank in range(self._world.size))

    def _wait_for_votes(self, step: int | None) -> None:
        """Return once the ballot is closed, or no further vote is to be expected."""
        first_steps = self._counts.read_watched_steps(self._number)
        steps = first_steps
        stepped_at = monotonic()
        with self._counts.ask():
            while not poll(self._close_if_complete, LOOK_S):
                new_steps = self._counts.read_watched_steps(self._number)
                if new_steps > steps:
                    steps = new_steps
                    stepped_at = monotonic()
                is_overtaken = step is None or self._counts.read_steps(self._number) > step
                if is_overtaken and steps - first_steps > STEPS_TO_VOTE * self._world.size:
                    return
                if monotonic() - stepped_at > STANDSTILL_S:
                    return
