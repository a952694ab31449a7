"""Decides whether a set of nodes stands for the job, although other nodes may train on beyond a partition.

A set does if it holds at least half of the voters. The voters are the nodes that have trained together, except those
whose process is known to have ended. Once a set with the quorum has been by itself for `SETTLED_S`, only its members
vote. So a job can lose its hosts one by one (dynamic voting; Jajodia and Mutchler, 1990).
"""

import json
from collections.abc import Collection
from time import monotonic

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.survival.liveness import Liveness

SETTLED_S = 60.0
"""Seconds after which absent nodes have no vote any more; a partition shows itself much sooner."""
_VOTERS = "voters"


class Quorum:
    """Reads and updates the voters in the store. The methods raise StoreError if the store is gone.

    Args:
        store: the job's store; if nodes have several ranks, the part for the ranks with this rank's index.
        starting: the nodes that start the job. They are the first voters.
    """

    def __init__(self, store: Store, starting: Collection[int]) -> None:
        self._store = store
        self._starting = starting
        self._cohort: Collection[int] = ()
        self._cohort_since_s = monotonic()

    def list_missing(self, nodes: Collection[int]) -> list[int]:
        """Return the nodes that have started the job or are voters, and are not among `nodes`."""
        return sorted({*self._starting, *self._read_voters()}.difference(nodes))

    def is_reached(self, nodes: Collection[int]) -> bool:
        """Whether `nodes` are at least as many as the other voters whose processes may still run."""
        liveness = Liveness(self._store)
        elsewhere = [node for node in self._read_voters().difference(nodes) if not liveness.has_ended(node)]
        return bool(nodes) and len(nodes) >= len(elsewhere)

    def follow(self, cohort: Collection[int]) -> None:
        """Give newcomers a vote, and take the vote from nodes that have long been absent.

        The first node of a cohort, the nodes that train together, calls this about once a second.
        """
        if cohort != self._cohort:
            self._cohort = cohort
            self._cohort_since_s = monotonic()
        voters = self._read_voters()
        is_settled = monotonic() > self._cohort_since_s + SETTLED_S and self.is_reached(cohort)
        new_voters = {*cohort} if is_settled else voters.union(cohort)
        if new_voters != voters:
            self._store.set(_VOTERS, json.dumps(sorted(new_voters)))

    def _read_voters(self) -> set[int]:
        if self._store.check([_VOTERS]):
            return set(json.loads(self._store.get(_VOTERS)))
        return set(self._starting)
