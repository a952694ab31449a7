"""Lets a rank that loads weights or saves find out whether all other ranks do the same.

Each vote is a barrier (`coordination/barrier.py`), to which a rank comes only when it does such a thing. So ordinary
steps cost no message.
"""

from collections import Counter
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from decentral.patches.collective_count import count_collectives
from decentral.runtime.coordination.barrier import SPARE_STEPS, Place
from decentral.runtime.coordination.reports import Position
from decentral.runtime.launch.world import World
from decentral.runtime.replica.replica import Replica


class Vote(NamedTuple):
    """What a rank tells the other ranks about its weights, so that all decide alike on a restart."""

    node: int
    is_changed: bool  # the weights were loaded or changed
    is_stale: bool  # the algorithm's state belongs to earlier weights
    can_withdraw: bool  # the round under way has neither changed nor sent anything
    fingerprint: str  # equal for equal weights


class Votes:
    """Finds out whether all ranks make a call such as a save or a load, or only some, as in a script for DDP.

    Args:
        name: of the kind of call that `gather` waits at.
    """

    def __init__(self, world: World, replica: Replica, name: str = "save") -> None:
        self._name = name
        self._world = world
        self._coordination = replica.driver.coordination
        self._replica = replica
        self._counts = Counter[int]()  # of this rank's calls, by the round

    def gather_in_step(self, vote: Vote) -> list[Vote] | None:
        """With a synchronous method, return all ranks' votes sorted by node; None if a rank steps without one.

        A rank that has rejoined counts its steps differently, so there is no vote once a rank has been lost.

        Raises:
            LostNeighborError: a rank failed, or did not reach the step in time.
        """
        step = self._replica.step_count
        timeout_s = self._world.transport.timeout_s
        place = Place(f"start/{step}", "its first step with these weights", timeout_s, steps=step, needs_all=True)
        votes = self._coordination.meet_if_all_come(place, vote)
        return None if votes is None else [Vote(*fields) for fields in votes.values()]

    def count_between_steps(self, call: str, step: int | None, *, says_yes: bool = True) -> int | None:
        """With an asynchronous method, return how many nodes say yes; None unless all living ones make the same call.

        Args:
            call: the script's call, which also names the place.
            step: a rank that has taken more steps, and takes further ones, does not come. With None, nor does any rank
                that is late.
        """
        patience_s = 0.0 if step is None else self._world.transport.patience_s
        values = self._meet(_repeat(Place(call, call, patience_s, steps=step)), says_yes)
        # Each rank of a node meets its counterparts in the other nodes, so the outcomes may differ within the node.
        if self._world.ranks.any("a save or a load", values is None):
            return None
        return sum(map(bool, values or ()))

    def do_all_come(self, call: str, position: Position) -> bool:
        """Return whether all living nodes come to the same call; see `gather`."""
        return {*(self.gather(call, position, call) or ())} == {call}

    def gather(self, call: str, position: Position, value: Any) -> list[Any] | None:
        """Wait until all living nodes have come to a call, and return their values; None if one has gone past it.

        Args:
            position: where this rank is in its script.
        """
        replica = self._replica
        transport = self._world.transport
        steps = replica.step_count
        place = Place(self._name, call, transport.timeout_s, position, steps, collectives=count_collectives())
        if replica.is_asynchronous:  # in whose steps a rank hardly waits
            return self._meet(_repeat(place, transport.patience_s), value)
        self._counts[replica.round] += 1
        return self._meet(replace(place, name=f"{self._name}/{replica.round}/{self._counts[replica.round]}"), value)

    def _meet(self, place: Place, value: Any) -> list[Any] | None:
        """Return the values of all living nodes, sorted by node; None if one does not come."""
        outcome = self._coordination.meet(place, value)
        return [value for _, value in sorted(outcome.values.items())] if outcome.is_complete else None


def _repeat(place: Place, waiting_s: float = inf) -> Place:
    """Return a place for an asynchronous method, whose nodes have no common count of rounds that could name it."""
    return replace(place, spare_steps=SPARE_STEPS, is_repeated=True, waiting_s=waiting_s)
