"""The one rule that says which part of a divided job is the job. That part saves the model, and keeps its step.

A part is the job if it has more than half of the voters that may still train. Exactly half suffices if the part has
lost all others itself, or a job of two hosts could lose neither. If the others are only out of reach, as when the host
between them has left, the half with the lowest node is the job. Once a part has finished as the job, no other one is.

The voters are the nodes that have trained together. In the job's part, a node that has been absent for `SETTLED_S`
loses its vote, and a newcomer takes that of an absent node. So a job can lose or replace its hosts one by one (dynamic
voting; Jajodia and Mutchler, 1990).
"""

import json
from collections.abc import Collection

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.store.operations import propose, read_values

SETTLED_S = 60.0
"""Seconds after which an absent node has no vote any more; a partition shows itself much sooner."""

_VOTERS = "voters"
_FINISHERS = "finishers"
_SAVERS = "savers"


class Quorum:
    """Reads and updates the voters in the store. The methods raise StoreError if the store is gone.

    Args:
        store: the job's store; if nodes have several ranks, the part for the ranks with this rank's index.
        starting: the nodes that start the job. They are the first voters.
    """

    def __init__(self, store: Store, starting: Collection[int]) -> None:
        self._store = store
        self._liveness = Liveness(store)
        self._starting = starting
        self._absent_since_s: dict[int, float] = {}

    def list_missing(self, nodes: Collection[int]) -> list[int]:
        """Return the nodes that have started the job or are voters, and are not among `nodes`."""
        return sorted({*self._starting, *self.read_voters()}.difference(nodes))

    def is_reached(self, nodes: Collection[int], component: Collection[int] = ()) -> bool:
        """Whether the part that consists of `nodes` is the job.

        Args:
            component: the nodes that the part hears from. Of two halves within it, the first to ask is the job, since
                the other may hang. But a half that had no share in the latest saved model yields to one that had.
        """
        if (finishers := self._read_nodes(_FINISHERS)) is not None and finishers.isdisjoint(nodes):
            return False
        elsewhere = [node for node in self.read_voters().difference(nodes) if self._may_train(node, component)]
        if not nodes or len(nodes) != len(elsewhere):
            return len(nodes) > len(elsewhere)
        if any(node in component for node in elsewhere):
            savers = self._read_nodes(_SAVERS) or set()
            if savers.isdisjoint(nodes) and not savers.isdisjoint(elsewhere):
                return False
            versions = [self._liveness.read_version(node) for node in sorted({*nodes, *elsewhere})]
            return propose(self._store, f"half/{versions}", str(min(nodes))) == str(min(nodes))
        return min(nodes) < min(elsewhere) or all(map(self._liveness.is_dead, elsewhere))

    def _may_train(self, node: int, component: Collection[int]) -> bool:
        """Whether a voter may have a model of another part. One that is back too late for any step has none."""
        return self._liveness.has_stepped(node) if node in component else not self._liveness.has_ended(node)

    def report_step(self, node: int, version: int) -> None:
        """Record that a node begins a step while the `Rumor` about it had this version."""
        self._liveness.record_step(node, version)

    def report_saved(self, nodes: Collection[int]) -> None:
        """Record that the part which consists of `nodes` saves its model as that of the job."""
        if self._read_nodes(_SAVERS) != set(nodes):
            self._store.set(_SAVERS, json.dumps([*nodes]))

    def report_finished(self, nodes: Collection[int]) -> None:
        """Record that the part which consists of `nodes` has trained to the end as the job."""
        self._store.set(_FINISHERS, json.dumps([*nodes]))

    def follow(self, component: Collection[int], now_s: float) -> None:
        """Give newcomers a vote, and take the vote from nodes that are replaced or have long been absent.

        The first node of a connected component of the living nodes calls this about once a second.
        """
        voters = self.read_voters()
        absent = voters.difference(component)
        self._absent_since_s = {node: self._absent_since_s.get(node, now_s) for node in absent}
        newcomers = set(component) - voters
        dropped: set[int] = set()
        if absent and self.is_reached(voters.intersection(component) or component):
            longest_absent = sorted(absent, key=lambda node: (self._absent_since_s[node], node))
            dropped = {node for node in absent if now_s > self._absent_since_s[node] + SETTLED_S}
            dropped.update(longest_absent[: len(newcomers)])
        if newcomers or dropped:
            self._store.set(_VOTERS, json.dumps(sorted((voters | newcomers) - dropped)))

    def read_voters(self) -> set[int]:
        """Return the nodes that have a vote."""
        voters = self._read_nodes(_VOTERS)
        return set(self._starting) if voters is None else voters

    def _read_nodes(self, key: str) -> set[int] | None:
        (text,) = read_values(self._store, [key])
        return None if text is None else set(json.loads(text))
