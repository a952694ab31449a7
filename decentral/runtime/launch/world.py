"""Connect the ranks of a run on real processes: a store where they meet, their links and process groups."""

import os
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import torch
from torch.distributed import HashStore, PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import ConfigError, DecentralError, LostNeighborError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.rank_collectives import BuildGroup
from decentral.runtime.drivers.traced_links import trace_links
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.events import log_membership
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.groups.transport_choice import (
    check_emulated_device,
    choose_backend,
    init_mpi,
    read_emulated_links,
)
from decentral.runtime.launch.launchers.detection import SUPERVISED_ALONE, TORCHRUN, LaunchedRank
from decentral.runtime.launch.process_settings import (
    end_with_parent,
    raise_file_limit,
    use_environment,
    warn_of_file_limit,
)
from decentral.runtime.launch.rendezvous.admission import admit
from decentral.runtime.launch.rendezvous.link_address import choose_link_address, select_nccl_interface
from decentral.runtime.launch.rendezvous.meeting import meet
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.tls import check_tls
from decentral.runtime.launch.supervision.first_fault import end_rank, read_first_fault, report_fault
from decentral.runtime.launch.supervision.job_store import RankStores, open_rank_stores
from decentral.runtime.launch.supervision.survival import Survival, connect_again
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.connect import (
    Connector,
    Links,
    MakeLink,
)
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.devices import CPU, describe_device
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.graph_group import GraphGroup
from decentral.runtime.transport.groups.spanning_tree import choose_parents
from decentral.runtime.transport.groups.surviving_group import SteppingGroup
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.runtime.transport.links import Link
from decentral.runtime.transport.media.gloo import (
    INTERFACE_VARIABLE,
    create_gloo_device,
    loopback_interface,
)
from decentral.runtime.transport.media.mpi import MPILink
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.media.process_group_links import Backend
from decentral.runtime.transport.store.signed_store import select_part
from decentral.runtime.transport.survival.liveness import Liveness, announce_linked, was_linked
from decentral.runtime.transport.survival.notices import Rumor
from decentral.topology.edge_coloring import split_into_matchings
from decentral.topology.topology import Topology

MOST_IN_PAIRS = 16
"""Up to so many ranks of one machine all connect with each other, which makes their collectives faster."""


@dataclass(frozen=True)
class World:
    """All ranks of this job, one node each. The store is for addresses and short texts, not for tensors or pickles."""

    rank: int
    size: int
    store: Store
    device: Any
    transport: Transport
    one_machine: bool = True
    mpi_context: MPIContext | None = None  # if MPI started the ranks and may be used
    backend: Backend | None = None  # of process-group links (NCCL), if this node computes on a GPU
    compute_device: torch.device = CPU
    ranks_per_node: int = 1  # ranks that share one model; this world then has one rank of each node
    on_linked: Callable[[str], None] | None = None  # called with a description of the first run's links
    notify: Callable[[str], None] = log_membership  # called with a line about a node that fails or comes back
    returns: bool = False  # whether this process comes to a running job, whose agreements it only reads
    own_store: Store | None = None  # in which neighbors call this rank, if another store than `store`
    own_address: str = ""  # of that store, if it is a supervisor's
    keeper: StoreKeeper | None = None  # of `store`, which so lives as long as this world
    pacer: Pacer | None = None  # if the network is emulated
    address: str = ""  # at which this rank's links listen; empty for loopback, and if it is not known

    @classmethod
    def join(
        cls,
        launched: LaunchedRank,
        transport: Transport,
        nodes: int,
        digest: int,
        device: torch.device | None = CPU,
        folder: Path = Path(),
    ) -> "World":
        """Connect to the other ranks.

        Args:
            digest: digest of the experiment, which must be the same on all ranks.
            device: on which this rank computes; None if it is not known yet: see `with_device`.
            folder: in which relative paths of `transport.emulate` start.

        Raises:
            ConfigError: there are more or fewer ranks than nodes, or rank 0 has another experiment or secret.
            MissingEnvironmentError: the store, the network interface or a required NCCL is not available.
        """
        raise_file_limit()
        check_tls()
        if launched.launcher == TORCHRUN.launcher and SUPERVISED_ALONE not in os.environ:
            end_with_parent()
        compute_device, pacer = device or CPU, None
        if (table := read_emulated_links(transport, nodes, folder, compute_device, launched.one_machine)) is not None:
            transport, pacer = transport.model_copy(update={"name": "gloo"}), Pacer(launched.rank, table)
        backend = choose_backend(transport, device) if device is not None else None
        if launched.size != nodes:
            raise ConfigError(
                f"{launched.launcher} started {launched.size} ranks for nodes: {nodes}; one rank is one node, "
                f"so start {nodes} ranks or set -s nodes={launched.size}"
            )
        mpi_context = init_mpi(launched, transport)
        meeting = meet(launched, transport, mpi_context)
        store, own_store, own_address = open_rank_stores(meeting.store, transport, launched.one_machine)
        admit(store, launched.rank, transport.list_starting_nodes(nodes), digest)
        interface, address = choose_link_address(launched, transport, meeting._replace(store=store))
        if interface is not None:
            transport = transport.model_copy(update={"interface": interface})
            select_nccl_interface(interface, address)
        return cls(
            launched.rank,
            nodes,
            store,
            create_gloo_device(interface, launched.one_machine, address),
            transport,
            launched.one_machine,
            None if transport.survive else mpi_context,
            backend,
            compute_device,
            returns=transport.survive and was_linked(store, launched.rank),
            own_store=own_store,
            own_address=own_address,
            keeper=meeting.keeper,
            pacer=pacer,
            address=address,
        )

    @classmethod
    def single_rank(cls, transport: Transport) -> "World":
        """Build the world of a process that no launcher started: one rank."""
        check_tls()
        return cls(0, 1, HashStore(), create_gloo_device(transport.interface, one_machine=True), transport)

    @property
    def connects_all_pairs(self) -> bool:
        """Whether ranks connect with more than their neighbors, also if nothing needs that."""
        return self.one_machine and self.size <= MOST_IN_PAIRS

    @property
    def node_ranks(self) -> range:
        """The ranks of the job that share this node's model."""
        return range(self.rank * self.ranks_per_node, (self.rank + 1) * self.ranks_per_node)

    def select_counterparts(self, ranks_per_node: int) -> "World":
        """Return the world of those ranks that hold the same part of each node's model, numbered by node.

        Args:
            ranks_per_node: how many ranks, numbered one after the other, share one model.

        Raises:
            ConfigError: the number of ranks is no multiple of it, or MPI is to link them.
        """
        if ranks_per_node < 1 or self.size % ranks_per_node:
            raise ConfigError(
                f"found ranks_per_node={ranks_per_node} for {self.size} ranks; required: a divisor of their number"
            )
        if ranks_per_node == 1:
            return self
        if self.transport.name == "mpi":
            raise ConfigError("found ranks_per_node with transport: mpi, whose links are between all ranks; use auto")
        if self.pacer is not None:
            raise ConfigError(
                "found ranks_per_node with transport.emulate, which gives each rank a line; leave one out"
            )
        node, part = divmod(self.rank, ranks_per_node)
        return replace(
            self,
            rank=node,
            size=self.size // ranks_per_node,
            store=select_part(self.store, f"part/{part}"),
            mpi_context=None,
            ranks_per_node=ranks_per_node,
        )

    def with_device(self, device: torch.device) -> "World":
        """Return this world for a model on a device; one that has a backend already keeps it.

        Raises:
            ConfigError: the transport cannot carry that device's memory.
            MissingEnvironmentError: a required NCCL is not available.
        """
        if self.backend is not None:
            return self
        check_emulated_device(self.transport, device)
        return replace(self, backend=choose_backend(self.transport, device), compute_device=device)

    def broadcast_text(self, key: str, value: str) -> str:
        """Return rank 0's value on all ranks.

        Raises:
            LostNeighborError: rank 0 did not send it in time.
        """
        if self.rank == 0 and not (self.returns and self.store.check([key])):
            self.store.set(key, value)
            return value
        try:
            return str(self.store.get(key).decode())
        except RuntimeError as error:
            raise LostNeighborError(
                f"node {self.rank} waited for node 0's {key!r} until the timeout, or until that node ended"
            ) from error

    def broadcast_first_text(self, key: str, value: str) -> str:
        """Return on all ranks the first text that is not empty, in order of ranks, once every rank has sent its own.

        A rank that comes to a running job gets its own text.

        Raises:
            LostNeighborError: a rank did not send its text in time.
        """
        if self.returns:
            return value
        starting = self.transport.list_starting_nodes(self.size)
        try:
            self.store.set(f"{key}/{self.rank}", value)
            texts = (self.store.get(f"{key}/{rank}").decode() for rank in starting)
            verdict = next(filter(None, texts), "") if self.rank == 0 else ""
        except RuntimeError as error:
            raise LostNeighborError(f"node {self.rank} waited for the others' {key!r} until the timeout") from error
        return self.broadcast_text(f"{key}/verdict", verdict)

    def gather_texts(self, key: str, value: str) -> list[str]:
        """Return on all ranks the text of each; a rank that comes to a running job gets those of its start.

        Raises:
            LostNeighborError: a rank did not send its text in time.
        """
        try:
            if not self.returns:
                self.store.set(f"{key}/{self.rank}", value)
            return [self.store.get(f"{key}/{rank}").decode() for rank in range(self.size)]
        except RuntimeError as error:
            raise LostNeighborError(f"node {self.rank} waited for the others' {key!r} until the timeout") from error

    def open_store(self, name: str) -> Store:
        """Return the part of the store for one purpose of the whole job."""
        return PrefixStore(name, self.store)

    def run_store(self, epoch: int, name: str) -> Store:
        """Return the part of the store for one purpose in one run."""
        return self.open_store(f"run/{epoch}/{name}")

    def build_driver(
        self,
        topology: Topology | None,
        run: int,
        epoch: int,
        largest: int = 0,
        timeline: Timeline | None = None,
        waits: bool = True,
        pushed: int = 0,
    ) -> RankDriver:
        """Build this node's driver for one run, with links to its neighbors.

        Args:
            topology: None for a centralized method, which has no links.
            run: 64-bit digest of the experiment.
            epoch: number of the run in this job; no two runs share one.
            largest: bytes of the receives that are posted a round ahead, until a frame needs more; 0 for none.
            timeline: records the use of the links, if given.
            waits: whether nodes wait for each other; only then can NCCL links be used.
            pushed: upper bound on the bytes of a pushed message; 0 if unknown.
        """
        neighbors = len(topology.neighbors(self.rank)) if topology else 0
        is_over_tcp = self.transport.name == "gloo" or not self.one_machine
        warn_of_file_limit(self.size, neighbors if is_over_tcp else 0)
        world = self if waits else replace(self, backend=None)
        returns = self.transport.survive and was_linked(self.store, self.rank)
        if topology is None:
            links = Links()
        elif returns:
            links = self.build_connector(epoch, largest).connect_nobody()
        else:
            links = world._connect(topology, epoch, largest, pushed)
        if self.on_linked is not None and epoch == 0 and not returns:
            self.on_linked(self._describe_links(links))
        if timeline is not None:
            links = trace_links(links, timeline)
        transport, membership = self.transport, None
        info = RunInfo(run, epoch, self.rank, self.size, transport.timeout_s, transport.survive)
        build_group: BuildGroup
        if transport.survive and topology is not None:
            stores = RankStores(self.store, self.own_store or self.store, self.own_address)
            survival = Survival(stores, self.build_connector(epoch), transport, self.notify)
            membership, living = survival.build(info, topology, links, returns)
            world_group: WorldGroup = living
            build_group = partial(SteppingGroup, living, self.rank)
        else:
            groups = world.prepare_groups(epoch)
            world_group = all_pairs = groups.build_world_group()
            build_group = partial(groups.build_group, all_pairs)
            if topology is not None and not self.connects_all_pairs and transport.name not in ("mpi", "shared-memory"):
                world_group = self._build_graph_group(epoch, topology.graph) or all_pairs
        stream = None if world.backend is None else world.backend.stream
        watch = TransferWatch(info, stream, partial(end_rank, self.store, epoch, self.rank))
        return RankDriver(info, links, world_group, build_group, membership, watch)

    def prepare_groups(self, epoch: int) -> GroupBuilder:
        """Return what builds this rank's process groups in one run."""
        parts = self.device, self.transport, self.one_machine, self.mpi_context, self.backend, self.compute_device
        return GroupBuilder(self.rank, self.size, self.open_store(f"run/{epoch}"), *parts, self.pacer)

    def _build_graph_group(self, epoch: int, graph: nx.Graph) -> WorldGroup | None:
        """Build the group of all ranks over a spanning tree of the graph: hosts may reach only their neighbors."""
        if nx.density(graph) >= 1 or not nx.is_connected(graph):  # if all are neighbors, gloo is faster
            return None
        parents, links = self._link_tree(epoch, "collectives", graph)
        return GraphGroup(self.rank, nx.Graph([edge for edge in parents.items() if None not in edge]).adj, links)

    def connect_tree(self, epoch: int, purpose: str, topology: Topology | None) -> TreeMessages:
        """Link all ranks in a tree, for messages of their own; all call this together."""
        graph = topology.graph if topology is not None and nx.is_connected(topology.graph) else None
        return TreeMessages(self.rank, *self._link_tree(epoch, purpose, graph))

    def _link_tree(self, epoch: int, purpose: str, graph: nx.Graph | None) -> tuple[dict[int, int | None], Links]:
        """Return each rank's parent in a tree of the graph, or of any pairs, and new links to this one's neighbors."""
        ranks = range(self.size)
        parents = choose_parents(0, {rank: ranks if graph is None else sorted(graph[rank]) for rank in ranks})
        neighbors = [rank for rank in ranks if parents[rank] == self.rank or rank == parents[self.rank]]
        return parents, connect_again(self.build_connector(epoch), purpose, neighbors)

    def _describe_links(self, links: Links) -> str:
        """Describe this node's device and links, as `node 0 on host1 computes on cuda:0, linked by NCCL to 1, 3`."""
        interface = self.transport.interface
        sent = f"linked by {described}" if (described := links.describe()) else "without links to neighbors"
        over = f", over {interface}" if interface else ""
        host = "" if self.one_machine else f" on {socket.gethostname()}"  # where the run is recorded
        return f"node {self.rank}{host} computes on {describe_device(self.compute_device)}, {sent}{over}"

    def _connect(self, topology: Topology, epoch: int, largest: int, pushed: int = 0) -> Links:
        connector, neighbors = self.build_connector(epoch, largest, pushed), topology.neighbors(self.rank)
        for vacant in self.transport.vacant:  # as if it had failed at once
            Liveness(self.store).record(Rumor(vacant, 1))
            announce_linked(self.store, vacant)
        if self.transport.survive:
            present = [neighbor for neighbor in neighbors if neighbor not in self.transport.vacant]
            return connector.connect(present) if present else connector.connect_nobody()
        if self.backend is None:  # only NCCL links need an order of edges, and coloring a large graph takes long
            return connector.connect(neighbors)
        colored = enumerate(split_into_matchings(topology.graph))
        colors = {sum(edge) - self.rank: color for color, edges in colored for edge in edges if self.rank in edge}
        return connector.connect(neighbors, colors)

    def build_connector(self, epoch: int, largest: int = 0, pushed: int = 0) -> Connector:
        """Build the connector that links this node to others in one run."""
        transport = self.transport
        store = self.run_store(epoch, "wires")
        make_mpi_link = (
            None if self.mpi_context is None else self._mpi_link_factory(self.mpi_context, epoch, largest, pushed)
        )
        connector = Connector(
            self.rank,
            store,
            self.device,
            transport.connect_timeout_s,
            transport.name,
            make_mpi_link,
            largest,
            self.backend,
            transport.timeout_s,
            self.compute_device.type == "cuda",
            transport.survive,
            "" if self.one_machine else self.address or socket.gethostname(),
        )
        return connector if self.pacer is None else replace(connector, pace=self.pacer.pace)

    def _mpi_link_factory(self, mpi_context: MPIContext, epoch: int, largest: int, pushed: int) -> MakeLink:
        # Otherwise shared memory links the ranks of this host.
        host_group = mpi_context.host_group if pushed and self.transport.name == "mpi" else None

        def link(neighbor: int) -> Link:
            window = host_group.open_window(neighbor, pushed) if host_group else None
            return MPILink(mpi_context, neighbor, epoch, largest, window)

        return link

    def gloo_interface(self) -> AbstractContextManager[None]:
        """Make torch's own gloo groups use the same network interface as ours within the block."""
        named = self.transport.interface or os.environ.get(INTERFACE_VARIABLE)
        interface = named or (loopback_interface() if self.one_machine else None)
        return use_environment({INTERFACE_VARIABLE: interface} if interface else {})

    def report(self, epoch: int, error: DecentralError) -> None:
        """Store the error with which this node ends the run, unless it is left out or another node was first."""
        report_fault(self.store, epoch, self.rank, error)

    def first_fault(self, epoch: int) -> tuple[int, str] | None:
        """Return exit code and text of the first error that a node reported in this run; None without errors."""
        return read_first_fault(self.store, epoch)
