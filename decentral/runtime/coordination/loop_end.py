"""How the ranks of an asynchronous method go on after a loop of `optimizer.steps`, wherever each of them has stopped.

A rank that leaves the loop early cannot wait for the others at that point, because Python closes the loop in the same
way for a `break` and for an exception. The others must not wait for that rank either, since it may be waiting for them
in a collective of the script. So the first rank to end the loop decides for all, by its `Reason`.
"""

from contextlib import suppress
from enum import StrEnum

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import propose, raise_number, read_number


class Reason(StrEnum):
    """Why a rank ends a loop."""

    SPENT = "spent"  # the budget; all ranks end the segment now, since none has more than one pass left
    STOPPED = "stopped"  # by `decentral stop`; the same, and all later loops are empty
    LEFT = "left"  # all ranks end the segment when they next meet, and go on from the largest of their steps


class LoopEnd:
    """The ranks' agreement on the end of one loop. If the store is gone, each rank decides by itself.

    Args:
        store: a part of the job's store that holds only this agreement.
        step: the job's step at which this rank ends the loop.
    """

    def __init__(self, store: Store, step: int) -> None:
        self._store = store
        self._step = step

    def announce(self, reason: Reason) -> Reason:
        """Tell the other ranks that this rank ends the loop; return the reason that holds for all."""
        with suppress(StoreError):  # the store is gone
            raise_number(self._store, "step", self._step)
            return Reason(propose(self._store, "reason", reason) or reason)
        return reason

    def read_common_step(self) -> int:
        """Return the job's step at which all ranks go on; call it after the end of the segment."""
        with suppress(StoreError):  # the store is gone
            return max(self._step, read_number(self._store, "step"))
        return self._step
