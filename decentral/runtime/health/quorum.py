"""Whether some nodes may stand for the job, although others may train elsewhere, beyond a partition.

They may if they are at least half of the voters. Those are the nodes that have trained together, without the ones whose
process is known to have ended. Once such a half has been by itself for a while, it alone votes; so a job can lose its
hosts one by one (dynamic voting; Jajodia and Mutchler, 1990).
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
    """One rank's view; the methods raise RuntimeError if the store is gone.

    Args:
        store: of the job, or of the ranks that have this one's index in their nodes.
        starting: the nodes that start the job.
    """

    def __init__(self, store: Store, starting: Collection[int]) -> None:
        self._store = store
        self._starting = starting
        self._cohort: Collection[int] = ()
        self._cohort_since_s = monotonic()

    def list_missing(self, nodes: Collection[int]) -> list[int]:
        """Return the nodes besides some that have started the job, or vote."""
        return sorted({*self._starting, *self._read_voters()}.difference(nodes))

    def is_reached(self, nodes: Collection[int]) -> bool:
        """Whether some nodes are at least half of the voters."""
        liveness = Liveness(self._store)
        elsewhere = [node for node in self._read_voters().difference(nodes) if not liveness.has_ended(node)]
        return bool(nodes) and len(nodes) >= len(elsewhere)

    def follow(self, cohort: Collection[int]) -> None:
        """Give newcomers a vote, and take it from nodes that have long been absent; a cohort's first node calls it."""
        if cohort != self._cohort:
            self._cohort = cohort
            self._cohort_since_s = monotonic()
        voters = self._read_voters()
        is_settled = monotonic() > self._cohort_since_s + SETTLED_S and self.is_reached(cohort)
        new_voters = {*cohort} if is_settled else voters.union(cohort)
        if new_voters != voters:
            self._store.set(_VOTERS, json.dumps(sorted(new_voters)))

    def _read_voters(self) -> set[int]:
        return {*(json.loads(self._store.get(_VOTERS)) if self._store.check([_VOTERS]) else self._starting)}
