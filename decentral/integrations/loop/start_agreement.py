"""How ranks that have loaded weights before a step find out whether all have, without a message in other steps."""

import json
from time import monotonic
from typing import NamedTuple

from decentral.errors import LostNeighborError
from decentral.runtime.launch.step_counts import LOOK_S, StepCounts, poll
from decentral.runtime.launch.world import World
from decentral.runtime.transport.liveness import Liveness
from decentral.runtime.transport.timed_store import is_copy


class Vote(NamedTuple):
    """What a rank tells the others of its weights."""

    node: int
    is_changed: bool  # they were loaded or changed
    is_stale: bool  # the algorithm's state is that of earlier weights
    can_withdraw: bool  # the round that has begun has neither changed nor sent anything
    fingerprint: str


def gather_votes(world: World, counts: StepCounts, number: int, step: int, vote: Vote) -> list[Vote] | None:
    """Return the votes of all ranks, by node; None if a rank has taken the step without one.

    Args:
        number: of the model among those that the job has wrapped.
        step: number of steps that this process has taken with the model.

    Raises:
        LostNeighborError: a rank failed, or did not reach the step in time.
    """
    liveness = Liveness(world.store)

    def has_lost_ranks() -> bool:  # those that came back count their steps otherwise
        ranks = range(world.size) if world.transport.survive else ()
        return any(map(liveness.read_version, ranks)) or is_copy(world.store)

    store, began = world.run_store(number, f"start/{step}"), monotonic()
    store.append("votes", json.dumps(vote) + "\n")  # type: ignore[attr-defined]
    if store.add("ranks", 1) == world.size:
        store.compare_set("voters", "", "all")

    def is_decided() -> bool:
        return store.check(["voters"])

    if not poll(is_decided, LOOK_S):
        with counts.ask():
            while not poll(is_decided, LOOK_S):
                if counts.read_steps(number) > step or counts.has_ended(number) or has_lost_ranks():
                    store.compare_set("voters", "", "some")  # unless the last one has voted meanwhile
                elif monotonic() - began > world.transport.timeout_s:
                    raise LostNeighborError(
                        f"node {world.rank} waited {world.transport.timeout_s:g} s for the others to reach its step, "
                        "the first one with its present weights; every rank must take the same steps"
                    )
                elif (failure := counts.find_failure()) is not None:
                    raise LostNeighborError(f"node {world.rank} ends, since {failure}")
    if store.get("voters") != b"all":
        return None
    return sorted(Vote(*json.loads(line)) for line in store.get("votes").splitlines())
