"""Builds what a rank needs to go on without other nodes: its membership, and the group of the living nodes.

`driver_building` uses this for each run with `survive`. The parts themselves are in `transport/survival/`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from threading import Lock
from time import monotonic

import networkx as nx
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.transport.connect import Connector, Links
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.groups.surviving_group import SurvivingGroup
from decentral.runtime.transport.survival.activity import RESPONSE_S
from decentral.runtime.transport.survival.bridges import compute_bridge_weights
from decentral.runtime.transport.survival.control_links import RankEdge
from decentral.runtime.transport.survival.liveness import Liveness, Recorder, announce_linked
from decentral.runtime.transport.survival.membership import Membership
from decentral.runtime.transport.survival.notices import Rumor
from decentral.runtime.transport.survival.readmission import Readmission
from decentral.runtime.transport.survival.relinking import Relinker
from decentral.runtime.transport.survival.surviving_neighbors import SurvivingNeighbors
from decentral.topology.topology import Topology


@dataclass(frozen=True)
class Survival:
    """Holds what is needed to set up one rank for a run that survives failures; `build` does that.

    Args:
        store: the job's store.
        connector: makes links; it must have a port.
        notify: called with lines for the user.
        ranks: the ranks of this node.
    """

    store: Store
    ending: Ending
    connector: Connector
    transport: Transport
    notify: Callable[[str], None]
    announcements: Announcements
    ranks: NodeRanks

    def build(
        self, run: RunInfo, topology: Topology, links: Links, returns: bool
    ) -> tuple[SurvivingNeighbors, SurvivingGroup]:
        """Build the node's membership and its group of all nodes. From now on, the others go on if this node fails.

        Args:
            links: the links for the method's messages, to the neighbors that take part from the start.
            returns: whether this process comes to a run that has begun.
        """
        store = self.store
        transport = self.transport
        lock = Lock()
        control = connect_again(replace(self.connector, is_bulk=False), "control", [*links.by_neighbor])
        sums = connect_again(self.connector, "sums", [*links.by_neighbor])
        kinds = [links, control, sums]  # each edge has one link of each kind
        recorder = Recorder(run.node, store, self.announcements, self.notify, self.ending)
        liveness = Liveness(store)
        weights = compute_bridge_weights(topology) if transport.heal else ()
        membership = Membership[RankEdge](
            run.node, topology.directed_graph, transport, monotonic, recorder, bridge_weights=weights
        )
        if returns:
            membership.incarnation = liveness.read_version(run.node) | 1  # odd: gone, until it is back
            membership.note(Rumor(run.node, membership.incarnation))
            for node in range(run.nodes):  # its neighbors pass these on, and a node that lives denies its death
                membership.note(Rumor(node, liveness.read_version(node)))
        else:
            membership.start(RankEdge(j, *(kind.by_neighbor[j] for kind in kinds)) for j in links.by_neighbor)
        graph = nx.restricted_view(topology.graph, [], [*topology.graph.edges(transport.vacant)])
        group = SurvivingGroup(graph, membership, lock)
        timeout_s = max(transport.patience_s, RESPONSE_S)
        pools = [kind.groups[0].frame_pool for kind in kinds]
        relinker = Relinker(self.connector, store, pools, timeout_s)
        readmission = Readmission(
            run, membership, lock, store, self.ending, relinker, group.receive, self.notify, self.ranks
        )
        neighbors = SurvivingNeighbors(run, links, transport, readmission, recorder)
        announce_linked(store, run.node)
        return neighbors, group


def connect_again(connector: Connector, purpose: str, neighbors: list[int]) -> Links:
    """Return further links to some neighbors, over shared memory or TCP, where closing a link ends a wait on it.

    Args:
        connector: makes links; it must have a port.
        purpose: a name that keeps the keys of these links apart in the store.
    """
    name = "auto" if connector.transport in ("nccl", "mpi") else connector.transport
    connector = replace(connector, store=PrefixStore(purpose, connector.store), transport=name, backend=None)
    return connector.connect(neighbors) if neighbors else connector.connect_nobody()
