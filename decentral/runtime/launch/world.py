"""Connect the ranks of a run on real processes: a store where they meet, their links and process groups."""

import os
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed import HashStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.events import log_membership
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.launch.groups.link_groups import link_tree
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.groups.transport_choice import (
    check_emulated_device,
    choose_backend,
    init_mpi,
    read_emulated_links,
)
from decentral.runtime.launch.launchers.detection import SUPERVISED_ALONE, TORCHRUN, LaunchedRank
from decentral.runtime.launch.nodes.counting import check_rank_count, list_ranks
from decentral.runtime.launch.nodes.lifeline import Lifeline
from decentral.runtime.launch.process_settings import (
    end_with_parent,
    raise_file_limit,
    use_environment,
)
from decentral.runtime.launch.rendezvous.admission import Settings
from decentral.runtime.launch.rendezvous.arrival import arrive, read_place
from decentral.runtime.launch.rendezvous.link_address import select_nccl_interface
from decentral.runtime.launch.rendezvous.meeting import get_named_interface
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.tls import check_tls
from decentral.runtime.launch.supervision.first_fault import read_first_fault, report_fault
from decentral.runtime.launch.supervision.supervisor_socket import SupervisorClient
from decentral.runtime.transport.connect import Connector, MakeLink
from decentral.runtime.transport.gpu.devices import CPU
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.runtime.transport.links import Link
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE, create_gloo_device, loopback_interface
from decentral.runtime.transport.media.interfaces import check_interface
from decentral.runtime.transport.media.mpi import MPILink
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.media.process_group_links import Backend
from decentral.runtime.transport.store.operations import add_prefix
from decentral.runtime.transport.survival.liveness import was_linked
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.own_port import OwnPort
from decentral.topology.topology import Topology

MOST_IN_PAIRS = 16
"""Up to so many ranks of one machine all connect with each other, which makes their collectives faster."""


@dataclass(frozen=True)
class World:
    """One rank of each node of this job. The store is for addresses and short texts, not for tensors or pickles.

    `join` returns the world of all ranks, in which each counts as a node. `nodes.forming` makes nodes of several ranks.
    """

    rank: int
    size: int
    store: Store
    device: Any  # on which gloo listens, as `create_gloo_group` takes it
    transport: Transport
    port: Port  # for links over TCP
    one_machine: bool = True
    mpi_context: MPIContext | None = None  # if MPI started the ranks and may be used
    backend: Backend | None = None  # of process-group links (NCCL), if this node computes on a GPU
    compute_device: torch.device = CPU
    on_linked: Callable[[str], None] | None = None  # called with a description of the first run's links
    notify: Callable[[str], None] = log_membership  # called with a line about a node that fails or comes back
    returns: bool = False  # whether this process comes to a running job, whose agreements it only reads
    supervisors_store: Store | None = None  # in which they agree on the job's end; None for a single rank
    close: Callable[[], None] = lambda: None  # frees the port
    keeper: StoreKeeper | None = None  # of `store`, which so lives as long as this world
    prefers_tcp: bool = False  # whether `auto` takes it in place of gloo
    pacer: Pacer | None = None  # if the network is emulated
    address: str = ""  # at which gloo listens; empty for loopback, and if it is not known
    ranks: NodeRanks = field(default_factory=NodeRanks)  # of this node; what follows is None if it has only this one
    node_groups: GroupBuilder | None = None  # of those ranks
    lifeline: Lifeline | None = None  # to those ranks, under `survive`
    all_ranks: "World | None" = None

    @classmethod
    def join(
        cls,
        launched: LaunchedRank,
        transport: Transport,
        nodes: int | None,
        digest: int,
        device: torch.device | None = CPU,
        folder: Path = Path(),
        max_nodes: int | None = None,
        ranks_per_node: int = 1,
        settings: Settings | None = None,
    ) -> "World":
        """Connect to the other ranks.

        Args:
            nodes: that the job must have; None for any number.
            digest: digest of the experiment, which must be the same on all ranks.
            device: on which this rank computes; None if it is not known yet: see `with_device`.
            folder: in which relative paths of `transport.emulate` start.
            max_nodes: of a script's job, whose further places are vacant at first.
            ranks_per_node: by which `nodes`, `max_nodes` and `transport.vacant` count ranks.
            settings: of the experiment, to name the one that differs.

        Raises:
            ConfigError: there are more or fewer ranks than nodes, or rank 0 has another experiment or secret.
            MissingEnvironmentError: the store, the network interface or a required NCCL is not available.
        """
        raise_file_limit()
        check_tls()
        if launched.launcher == TORCHRUN.launcher and SUPERVISED_ALONE not in os.environ:
            end_with_parent()
        if nodes is not None:
            check_rank_count(launched, nodes, ranks_per_node)
        transport = transport.model_copy(update={"vacant": list_ranks(transport.vacant, ranks_per_node)})
        if named := get_named_interface(transport):
            check_interface(named)
        supervisor = SupervisorClient.find(transport.connect_timeout_s)
        launched, transport = read_place(launched, transport, supervisor, max_nodes, ranks_per_node)
        size = launched.size
        compute_device = device or CPU
        pacer = None
        if (table := read_emulated_links(transport, size, folder, compute_device, launched.one_machine)) is not None:
            transport = transport.model_copy(update={"name": "gloo"})
            pacer = Pacer(launched.rank, table)
        backend = choose_backend(transport, device) if device is not None else None
        mpi_context = None if transport.survive else init_mpi(launched, transport)
        arrival = arrive(launched, transport, digest, settings, supervisor, mpi_context)
        interface, address = arrival.link_address
        if interface is not None:
            transport = transport.model_copy(update={"interface": interface})
            select_nccl_interface(interface, address)
        return cls(
            launched.rank,
            size,
            arrival.store,
            cache(partial(create_gloo_device, interface, launched.one_machine, address)),
            transport,
            arrival.port,
            launched.one_machine,
            mpi_context,
            backend,
            compute_device,
            returns=transport.survive and was_linked(arrival.store, launched.rank),
            supervisors_store=arrival.supervisors_store,
            close=arrival.close,
            keeper=arrival.keeper,
            pacer=pacer,
            address=address,
        )

    @classmethod
    def single_rank(cls, transport: Transport) -> "World":
        """Build the world of a process that no launcher started: one rank."""
        check_tls()
        store = HashStore()
        device = create_gloo_device(transport.interface, one_machine=True)
        port = OwnPort(Place(LOOPBACK), store)
        return cls(0, 1, store, device, transport, port, close=port.close)

    @property
    def connects_all_pairs(self) -> bool:
        """Whether ranks connect with more than their neighbors, also if nothing needs that."""
        return self.one_machine and self.size <= MOST_IN_PAIRS and not self.transport.vacant

    @property
    def job(self) -> "World":
        """The world of all ranks."""
        return self.all_ranks or self

    @property
    def node_ranks(self) -> range:
        """The ranks of the job that form this node."""
        return range(self.rank * self.ranks.size, (self.rank + 1) * self.ranks.size)

    @property
    def speaks_for_job(self) -> bool:
        """Whether this is the first rank of node 0, which says what all ranks would."""
        return self.rank == 0 and self.ranks.is_first

    @property
    def shared_store(self) -> Store:
        """The store that all ranks of the job share with their supervisors, if they have any."""
        return self.supervisors_store or self.job.store

    def open_announcements(self) -> Announcements:
        """Return this rank's part in the lines that all hosts print."""
        return Announcements(self.shared_store, self.notify if self.ranks.is_first else None)

    def leave_node(self, *, graceful: bool) -> None:
        """Close what connects this rank with the others of its node; under `survive`, they end unless `graceful`."""
        if self.lifeline is not None:
            self.lifeline.close(graceful=graceful)
        self.ranks.close()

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
        return add_prefix(self.store, name)

    def run_store(self, epoch: int, name: str) -> Store:
        """Return the part of the store for one purpose in one run."""
        return self.open_store(f"run/{epoch}/{name}")

    @property
    def links_by_tcp(self) -> bool:
        """Whether neighbors that share no memory are linked through their ports, and not by gloo or MPI."""
        return self.transport.survive or self.transport.name == "tcp" or self.prefers_tcp

    def prepare_groups(self, epoch: int) -> GroupBuilder:
        """Return what builds this rank's process groups in one run."""
        parts = self.device, self.transport, self.one_machine, self.mpi_context, self.backend, self.compute_device
        return GroupBuilder(self.rank, self.size, self.open_store(f"run/{epoch}"), *parts, self.pacer)

    def connect_tree(self, epoch: int, purpose: str, topology: Topology | None) -> TreeMessages:
        """Link all ranks in a tree, for messages of their own; all call this together."""
        graph = None if topology is None else topology.graph
        return TreeMessages(self.rank, *link_tree(self.build_tcp_connector(epoch), purpose, self.size, graph))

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
            self.port if self.links_by_tcp else None,
            "" if self.one_machine else self.address or socket.gethostname(),
        )
        return connector if self.pacer is None else replace(connector, pace=self.pacer.pace)

    def build_tcp_connector(self, epoch: int) -> Connector:
        """Build a connector that has this rank's port, whatever the transport."""
        return replace(self.build_connector(epoch), port=self.port)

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
