"""Build what a rank needs to go on without others: the membership of its neighbors, and groups of the living ranks."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from threading import Lock
from time import monotonic
from typing import Any

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.runtime.transport.activity import RESPONSE_S
from decentral.runtime.transport.connect import Connector, Links
from decentral.runtime.transport.control_links import RankEdge
from decentral.runtime.transport.failure_detector import FailureDetector, Responder
from decentral.runtime.transport.fault_tolerant_group import FaultTolerantGroup
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gloo import create_gloo_group
from decentral.runtime.transport.liveness import Liveness, Recorder, announce_linked
from decentral.runtime.transport.membership import Membership
from decentral.runtime.transport.readmission import Readmission
from decentral.runtime.transport.relinking import Relinker
from decentral.runtime.transport.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.transport.timed_store import StoreCalls
from decentral.topology.topology import Topology


@dataclass(frozen=True)
class Survival:
    """One rank in a run that survives failures.

    Args:
        size: number of ranks.
        store: of the job.
        notify: called with lines for the user.
        has_failed: returns True if a rank has reported an error that ends the run.
    """

    size: int
    store: Store
    connector: Connector
    transport: Transport
    notify: Callable[[str], None]
    has_failed: Callable[[], bool]

    def build_membership(self, run: RunInfo, topology: Topology, links: Links, returns: bool) -> SurvivingNeighbors:
        """Build the membership of the node's neighbors; from now on the others go on without the node if it fails.

        Args:
            links: to the neighbors that take part from the start.
            returns: whether this process comes to a run that has begun.
        """
        connector = replace(self.connector, store=PrefixStore("control", self.connector.store), backend=None)
        controls = connector.connect(links.by_neighbor) if links.by_neighbor else connector.connect_nobody()
        recorder, lock = Recorder(run.node, self.store, self._calls, self.notify, self.has_failed), Lock()
        membership = Membership[RankEdge](run.node, topology.directed_graph, self.transport, monotonic, recorder)
        if returns:
            membership.incarnation = recorder.incarnation = self._liveness.find_last_number(run.node)
        else:
            membership.start(RankEdge(j, link, controls.by_neighbor[j]) for j, link in links.by_neighbor.items())

        def leave(incarnation: int) -> None:
            with lock:
                if incarnation == membership.incarnation:
                    membership.leave("the others have gone on without it")

        recorder.on_dead = leave
        pools, store = [each.groups[0].frame_pool for each in (links, controls)], self._open_store("readmission")
        relinker = Relinker(self.connector, store, pools, max(self.transport.patience_s, RESPONSE_S))
        readmission = Readmission(run, membership, lock, store, self._liveness, relinker)
        responder = Responder(self._open_store("questions"), membership, lock)
        neighbors = SurvivingNeighbors(run, links, self.transport, readmission, recorder, responder)
        announce_linked(self.store, run.node)
        return neighbors

    def build_group(self, store: Store) -> FaultTolerantGroup:
        """Build a process group of all ranks that live, for one purpose, which has its own store."""
        rank, device = self.connector.node, self.connector.device

        guarded = self.guard(store)

        def make(name: str, members: tuple[int, ...], patience_s: float) -> Any:
            # A client of its own, since a wait in the store blocks all users of the same one.
            group = PrefixStore(f"group/{name}", guarded.clone())  # type: ignore[attr-defined]
            return create_gloo_group(group, members.index(rank), len(members), device, patience_s)

        def has_failed() -> bool:
            return self._calls.call(self.has_failed)

        detector = FailureDetector(self._open_store("questions"), rank, self.transport)
        return FaultTolerantGroup(rank, self.size, guarded, self._liveness, make, has_failed, detector)

    def guard(self, store: Store) -> Store:
        """Return a store whose calls raise RuntimeError if it does not answer."""
        return self._calls.guard(store)

    def _open_store(self, name: str) -> Store:
        return self.guard(PrefixStore(name, self.connector.store))

    @cached_property
    def _calls(self) -> StoreCalls:
        # Half, so that the neighbors of a rank that waits for the store do not take it for stuck.
        return StoreCalls(max(self.transport.timeout_s / 2, RESPONSE_S))

    @cached_property
    def _liveness(self) -> Liveness:
        return Liveness(self.guard(self.store), self.notify)
