"""How the ranks of an asynchronous method end one loop of `optimizer.steps`, if some of them leave it early.

A rank that leaves cannot wait for the others at that point, because Python closes the loop in the same way for a
`break` and for an exception. The others must not wait for that rank either, since it may be waiting for them in a
collective of the script. So the first rank to end the loop decides for all, by the way in which it ends:

    it has spent the budget    all ranks end the segment now, since no rank has more than one pass left
    it leaves early            all ranks end the segment when they next meet, and go on from the largest of their steps
"""

from contextlib import suppress

from decentral.runtime.launch.world import World
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import raise_number, read_number


class LoopEnd:
    """The ranks' agreement on the end of one loop. If the store is gone, each rank decides by itself.

    Args:
        run_index: number of the model among those that the job has wrapped.
        call: number of the loop among the model's calls of `optimizer.steps`.
        step: the job's step at which this rank ends the loop.
    """

    def __init__(self, world: World, run_index: int, call: int, step: int) -> None:
        self._store = world.job.run_store(run_index, f"loop end/{call}")
        self._step = step

    def announce(self, *, has_spent_budget: bool) -> bool:
        """Tell the other ranks that this rank ends the loop; return whether all ranks end the segment now."""
        with suppress(StoreError):  # the store is gone
            raise_number(self._store, "step", self._step)
            return self._store.compare_set("has spent budget", "", str(has_spent_budget)) == b"True"
        return has_spent_budget

    def read_common_step(self) -> int:
        """Return the job's step at which all ranks go on; call it after the end of the segment."""
        with suppress(StoreError):  # the store is gone
            return max(self._step, read_number(self._store, "step"))
        return self._step
