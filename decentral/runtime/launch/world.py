"""`World`: what a rank knows of its job, and the means to reach the other ranks.

`decentral.init` and the ranks of an experiment call `World.join` once, at their start. The world then outlives the runs
of the job, which are numbered by `epoch`; `driver_building.py` builds the links and process groups of each run from it.
"""

import os
import socket
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch.distributed import HashStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.coordination.barrier import Place as BarrierPlace
from decentral.runtime.coordination.ending import Cause, Ending, Rules
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports
from decentral.runtime.coordination.waits import meet_outside_run, open_outside_run
from decentral.runtime.events import NodeEvent
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.health.status import StatusBoard
from decentral.runtime.launch.groups.link_groups import link_tree
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.groups.transport_choice import (
    check_emulated_device,
    choose_backend,
    init_mpi,
    read_emulated_links,
)
from decentral.runtime.launch.launch_order import set_launch_order
from decentral.runtime.launch.launchers.detection import SUPERVISED_ALONE, TORCHRUN, LaunchedRank
from decentral.runtime.launch.nodes.counting import check_rank_count, list_ranks
from decentral.runtime.launch.process_settings import (
    end_with_parent,
    raise_file_limit,
    use_environment,
)
from decentral.runtime.launch.rendezvous.admission import SCRIPT_DIGEST, Settings
from decentral.runtime.launch.rendezvous.arrival import apply_supervisor_settings, arrive, find_supervisor
from decentral.runtime.launch.rendezvous.link_address import select_nccl_interface
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.store_rendezvous import check_secret, get_named_interface
from decentral.runtime.transport.connect import Connector, MakeLink
from decentral.runtime.transport.deadlines import compute_grace_s
from decentral.runtime.transport.gpu.devices import CPU
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.runtime.transport.links import Link
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE, check_tls, create_gloo_device, loopback_interface
from decentral.runtime.transport.media.interfaces import check_interface
from decentral.runtime.transport.media.mpi import TAG_STRIDE, MPILink
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.media.process_group_links import Backend
from decentral.runtime.transport.store.clock_offset import ClockOffset, measure_clock_offset
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import add_prefix, decide
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.own_port import OwnPort
from decentral.topology.topology import Topology

if TYPE_CHECKING:
    from decentral.runtime.emulation.paced_links import Pacer
    from decentral.runtime.survival.lifeline import Lifeline

T = TypeVar("T")

MAX_RANKS_FOR_ALL_PAIRS = 16
"""Up to this number of ranks on one machine, every pair of them is connected, which makes collectives faster."""


@dataclass(frozen=True)
class World:
    """This rank's view of the job: its number, the store that ranks share, and how links are made.

    `join` returns the world of all ranks, in which each rank counts as a node. If a node has several ranks,
    `form_nodes` narrows that world to this rank and its counterparts, one in each node; `job` is then still the world
    of all ranks.

    Attributes:
        rank: number of this rank in this world, which is also the number of its node.
        size: number of nodes, including vacant ones.
        store: key-value store of these ranks. It is for addresses and short texts, not for tensors or pickles.
        device: gloo's network device, or a function that returns it, as `create_gloo_group` takes it.
        transport: the settings of the links.
        port: makes and accepts the connections of links over TCP.
        one_machine: whether all ranks are known to be on one host.
        mpi_context: access to MPI, if MPI started the ranks and may be used.
        backend: makes links from process groups (NCCL), if this node computes on a GPU.
        compute_device: the device of this rank's model.
        on_linked: called with a description of the links of the first run.
        notify: called with each event, such as that of a node that fails or rejoins.
        returns: whether this process joins a job that is already running. It then only reads what the other ranks
            agreed on at the start.
        follows_another: at rank 0, whether torchrun has run an earlier attempt of the job.
        supervisors_store: the store in which supervisors agree on the job's end; None for a single rank.
        close: frees the port.
        keeper: the process that hosts `store`, if this rank has started one. The reference keeps that process alive.
        prefers_tcp: whether the transport `auto` links hosts by TCP in place of gloo.
        pacer: slows the links down, if the network is emulated.
        address: the address at which gloo listens; empty for loopback, and if it is not known.
        ranks: the ranks that form this node.
        node_groups: builds the process groups of this node's ranks; None if the node has one rank.
        lifeline: ends this node's ranks together under `survive`; None if the node has one rank.
        has_one_end: whether an error in any run ends the job, as in a script. Otherwise each run has its own cause.
        all_ranks: the world of all ranks of the job; None if that is this world. Use `job`.
    """

    rank: int
    size: int
    store: Store
    device: Any
    transport: Transport
    port: Port
    one_machine: bool = True
    mpi_context: MPIContext | None = None
    backend: Backend | None = None
    compute_device: torch.device = CPU
    on_linked: Callable[[str], None] | None = None
    notify: Callable[[NodeEvent], None] = NodeEvent.log
    returns: bool = False
    follows_another: bool = False
    supervisors_store: Store | None = None
    close: Callable[[], None] = lambda: None
    keeper: StoreKeeper | None = None
    prefers_tcp: bool = False
    pacer: "Pacer | None" = None
    address: str = ""
    ranks: NodeRanks = field(default_factory=NodeRanks)
    node_groups: GroupBuilder | None = None
    lifeline: "Lifeline | None" = None
    has_one_end: bool = False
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
        """Meet the other ranks, and return the world of all ranks. Every rank of the job calls this at its start.

        Args:
            launched: what the launcher has told this process.
            nodes: number of nodes that the job must have; None for any number.
            digest: digest of the experiment, which must be the same on all ranks.
            device: the device on which this rank computes. If it is not known yet, pass None and call `with_device`
                later.
            folder: base of the relative paths in `transport.emulate`.
            max_nodes: number of nodes to which a script's job may grow. The further nodes are vacant at first.
            ranks_per_node: converts `nodes`, `max_nodes` and `transport.vacant` from nodes to ranks.
            settings: the experiment's settings, so that an error can name the setting that differs between ranks.

        Raises:
            ConfigError: there are more or fewer ranks than nodes, the secret is missing, or rank 0 has another
                experiment or secret.
            MissingEnvironmentError: the store, the network interface or a required NCCL is not available.
        """
        set_launch_order()
        raise_file_limit()
        check_tls()
        if launched.launcher == TORCHRUN.launcher and SUPERVISED_ALONE not in os.environ:
            end_with_parent()
        if nodes is not None:
            check_rank_count(launched, nodes, ranks_per_node)
        transport = transport.model_copy(update={"vacant": list_ranks(transport.vacant, ranks_per_node)})
        if named_interface := get_named_interface(transport):
            check_interface(named_interface)
        supervisor = find_supervisor(transport.connect_timeout_s)
        launched, transport = apply_supervisor_settings(launched, transport, supervisor, max_nodes, ranks_per_node)
        check_secret(launched, transport)
        size = launched.size
        compute_device = device or CPU
        with warnings.catch_warnings(action="ignore") if launched.rank else nullcontext():  # rank 0 says how it is read
            emulated_links = read_emulated_links(transport, size, folder, compute_device, launched.one_machine)
        if emulated_links is not None:
            transport = transport.model_copy(update={"name": "gloo"})
        backend = choose_backend(transport, device) if device is not None else None
        mpi_context = None if transport.survive else init_mpi(launched, transport)
        arrival = arrive(launched, transport, digest, settings, supervisor, mpi_context)
        if supervisor is not None or transport.survive:
            rules = Rules(digest == SCRIPT_DIGEST, transport.survive, transport.independent_hosts, transport.timeout_s)
            Ending(arrival.supervisors_store).publish_rules(rules)
        interface, address = arrival.link_address
        if interface is not None:
            transport = transport.model_copy(update={"interface": interface})
            select_nccl_interface(interface, address)
        pacer = None
        if emulated_links is not None:
            from decentral.runtime.launch.rendezvous.pacers import build_pacer

            pacer = build_pacer(launched.rank, emulated_links, arrival.store, size - len(transport.vacant))
        return cls(
            rank=launched.rank,
            size=size,
            store=arrival.store,
            device=cache(partial(create_gloo_device, interface, launched.one_machine, address)),
            transport=transport,
            port=arrival.port,
            one_machine=launched.one_machine,
            mpi_context=mpi_context,
            backend=backend,
            compute_device=compute_device,
            returns=arrival.returns,
            follows_another=arrival.follows_another,
            supervisors_store=arrival.supervisors_store,
            close=arrival.close,
            keeper=arrival.keeper,
            pacer=pacer,
            address=address,
        )

    @classmethod
    def single_rank(cls, transport: Transport) -> "World":
        """Build the world of a process that no launcher started: one rank."""
        set_launch_order()
        check_tls()
        store = HashStore()
        device = create_gloo_device(transport.interface, one_machine=True)
        port = OwnPort(Place(LOOPBACK), store)
        return cls(rank=0, size=1, store=store, device=device, transport=transport, port=port, close=port.close)

    @property
    def connects_all_pairs(self) -> bool:
        """Whether the job is small enough to connect every pair of ranks, even if the method needs only neighbors."""
        return self.one_machine and self.size <= MAX_RANKS_FOR_ALL_PAIRS and not self.transport.vacant

    @property
    def has_lines(self) -> bool:
        """False if the processors of one host both compute and copy the messages, which nothing can then hide."""
        return not self.one_machine or self.pacer is not None or self.compute_device.type == "cuda"

    @property
    def grace_s(self) -> float:
        """Seconds by which a transfer may exceed `timeout_s`; 0 unless it crosses a real or an emulated network."""
        return 0.0 if self.one_machine and self.pacer is None else compute_grace_s(self.transport)

    @property
    def job(self) -> "World":
        """The world of all ranks of the job. It is this world itself, unless nodes have several ranks."""
        return self.all_ranks or self

    @property
    def node_ranks(self) -> range:
        """The ranks of the job that form this node."""
        return range(self.rank * self.ranks.size, (self.rank + 1) * self.ranks.size)

    @property
    def speaks_for_job(self) -> bool:
        """Whether this is the first rank of the first node, which prints the lines that are the same on all ranks."""
        return self.is_first and self.ranks.is_first

    @cached_property
    def starting_nodes(self) -> list[int]:
        """The nodes that start the job. The first is node 0, unless a host has resumed the job at its own place."""
        return self.transport.list_starting_nodes(self.size)

    @property
    def is_first(self) -> bool:
        """Whether this node is the first of those that start the job."""
        return self.rank == self.starting_nodes[0]

    @property
    def shared_store(self) -> Store:
        """The store that all ranks of the job share with their supervisors, if they have any."""
        return self.supervisors_store or self.job.store

    def open_announcements(self) -> Announcements:
        """Return the `Announcements` by which this rank posts and reads the lines that every host prints."""
        return Announcements(self.shared_store, self.notify if self.ranks.is_first else None)

    def open_reporter(self, epoch: int) -> Reporter:
        """Return the `Reporter` that tells the other ranks how far this rank is in the run `epoch`."""
        reports = Reports(self.shared_store, epoch, self.size, self.ranks.index)
        reporter = Reporter(reports, self.rank, self.open_announcements())
        reporter.is_latest_run = self.is_first
        return reporter

    def open_status_board(self) -> StatusBoard:
        """Return a board that follows the reports of all nodes."""
        return StatusBoard(self.shared_store)

    def separate(self, name: str) -> "World":
        """Return a copy of this world whose ranks agree apart from all earlier ones, and have no supervisors."""
        return replace(self, store=self.open_store(name), supervisors_store=None)

    def leave_node(self, *, graceful: bool) -> None:
        """Close the connections to the other ranks of this node.

        Args:
            graceful: whether this rank ends normally. If not, the node's other ranks end too under `survive`.
        """
        if self.lifeline is not None:
            self.lifeline.close(graceful=graceful)
        self.ranks.close()

    def with_device(self, device: torch.device) -> "World":
        """Return a copy of this world for a model on `device`, or this world itself if it already has a backend.

        Raises:
            ConfigError: the transport cannot carry that device's memory.
            MissingEnvironmentError: a required NCCL is not available.
        """
        if self.backend is not None:
            return self
        check_emulated_device(self.transport, device)
        return replace(self, backend=choose_backend(self.transport, device), compute_device=device)

    def broadcast_text(self, key: str, value: str) -> str:
        """Return the first rank's `value` on all ranks. All ranks call this with the same `key`, and only once.

        Raises:
            LostNeighborError: rank 0 did not send it in time.
        """
        # A rank 0 that rejoins must not change what the others have already read.
        if self.is_first and not (self.returns and self.store.check([key])):
            self.store.set(key, value)
            return value
        try:
            return str(self.store.get(key).decode())
        except StoreError as error:
            raise LostNeighborError(
                f"node {self.rank} did not get node 0's {key!r}: the wait timed out, or node 0 exited"
            ) from error

    def broadcast_first_text(self, key: str, value: str) -> str:
        """Return on all ranks the first non-empty `value`, in the order of ranks; an empty text if all are empty.

        All ranks that start the job call this, for example to agree on the first error. A rank that joins a running job
        gets its own `value` back.

        Raises:
            LostNeighborError: a rank did not send its text in time.
        """
        return value if self.returns else next(filter(None, self.meet(key, value).values()), "")

    def gather_texts(self, key: str, value: str) -> list[str]:
        """Return the values of `meet` in the order of ranks. A rank that joins later gets those of the job's start."""
        return [*self.meet(key, value).values()]

    def decide(self, name: str, value: T) -> T:
        """Propose a value, which must be fit for JSON, and return the first that any rank has proposed by this name."""
        return decide(self.store, f"decisions/{name}", value)

    def meet(
        self, name: str, value: Any = None, call: str = "its start", patience_s: float = 0.0, is_idle: bool = False
    ) -> dict[int, Any]:
        """Wait for all ranks that start the job, outside of any run, and return their values by rank.

        Args:
            name: the same at all ranks, and used only once.
            value: fit for JSON.
            call: says where the rank waits, for the user.
            patience_s: how long to wait; by default `connect_timeout_s`.
            is_idle: whether the others are known to work without this rank, so that a long wait is not reported.

        Raises:
            LostNeighborError: a rank did not come in time.
        """
        place = BarrierPlace(name, call, patience_s or self.transport.connect_timeout_s)
        barrier = open_outside_run(self.store, self.rank, self.starting_nodes, place, value)
        return meet_outside_run(barrier, None if is_idle else self.open_announcements())

    def arrive(self, name: str, value: Any = None) -> None:
        """Come to a barrier of `meet` with a value, and go on without waiting for the others."""
        open_outside_run(self.store, self.rank, self.starting_nodes, BarrierPlace(name, name, 0.0), value).arrive()

    def leave_store(self, name: str) -> None:
        """Keep the first rank until all have called this, since the store may end with its process."""
        with suppress(StoreError, LostNeighborError):  # the work is done, and a rank that has failed says so itself
            if self.is_first:
                self.meet(name, call="its end")
            else:
                self.arrive(name)

    def measure_clock_offset(self, epoch: int) -> ClockOffset:
        """Compare this rank's clock with that of rank 0, for the run `epoch`. All ranks call this together."""
        return measure_clock_offset(self.run_store(epoch, "clock"), self.rank, self.size)

    def open_store(self, name: str) -> Store:
        """Return a view of the store whose keys have the prefix `name`, for a purpose that outlasts single runs."""
        return add_prefix(self.store, name)

    def run_store(self, epoch: int, name: str) -> Store:
        """Return a view of the store whose keys belong to the purpose `name` in the run `epoch`."""
        return self.open_store(f"run/{epoch}/{name}")

    @property
    def links_by_tcp(self) -> bool:
        """Whether neighbors that share no memory are linked by TCP through `port`, and not by gloo or MPI."""
        return self.transport.survive or self.transport.name == "tcp" or self.prefers_tcp

    def prepare_groups(self, epoch: int) -> GroupBuilder:
        """Return the builder of this rank's process groups in the run `epoch`."""
        return GroupBuilder(
            rank=self.rank,
            size=self.size,
            store=self.open_store(f"run/{epoch}"),
            device=self.device,
            transport=self.transport,
            one_machine=self.one_machine,
            mpi_context=self.mpi_context,
            backend=self.backend,
            compute_device=self.compute_device,
            pacer=self.pacer,
        )

    def connect_tree(self, epoch: int, purpose: str, topology: Topology | None) -> TreeMessages:
        """Link all ranks in a tree that carries only the messages of one `purpose`. All ranks call this together."""
        graph = None if topology is None else topology.graph
        return TreeMessages(self.rank, *link_tree(self.build_tcp_connector(epoch), purpose, self.size, graph))

    def build_connector(self, epoch: int, largest: int = 0, pushed: int = 0, lane: int = 0) -> Connector:
        """Build the connector that links this node to other nodes in the run `epoch`.

        Args:
            largest: bytes of the receives that are posted ahead at first; 0 for none.
            pushed: upper bound on the bytes of a pushed message; 0 if unknown.
            lane: tells further sets of links apart, in a run that sends no frames.
        """
        transport = self.transport
        make_mpi_link = None
        if self.mpi_context is not None:
            make_mpi_link = self._mpi_link_factory(self.mpi_context, epoch + lane * TAG_STRIDE, largest, pushed)
        connector = Connector(
            node=self.rank,
            store=self.run_store(epoch, f"lane {lane}" if lane else "wires"),
            device=self.device,
            timeout_s=transport.connect_timeout_s,
            transport=transport.name,
            make_mpi_link=make_mpi_link,
            largest=largest,
            backend=self.backend,
            nodes=self.size,
            pinned=self.compute_device.type == "cuda",
            port=self.port if self.links_by_tcp else None,
            address="" if self.one_machine else (self.address or socket.gethostname()),
        )
        if self.pacer is None:
            return connector
        # gloo's own work for a message would take more of the processor than the method's.
        medium = transport.name if self.links_by_tcp else "auto"
        return replace(connector, transport=medium, make_mpi_link=None, pace=self.pacer.pace)

    def build_tcp_connector(self, epoch: int) -> Connector:
        """Build a connector that can make TCP links through `port`, whichever transport the job uses."""
        return replace(self.build_connector(epoch), transport=self.transport.name, port=self.port)

    def _mpi_link_factory(self, mpi_context: MPIContext, tag: int, largest: int, pushed: int) -> MakeLink:
        # Pushes within a host need an MPI window only under `transport: mpi`; other transports use shared memory.
        host_group = mpi_context.host_group if pushed and self.transport.name == "mpi" else None

        def make_link(neighbor: int) -> Link:
            window = host_group.open_window(neighbor, pushed) if host_group else None
            return MPILink(mpi_context, neighbor, tag, largest, window)

        return make_link

    def gloo_interface(self) -> AbstractContextManager[None]:
        """Return a context in which torch's own gloo groups use the same network interface as this world's links."""
        named_interface = self.transport.interface or os.environ.get(INTERFACE_VARIABLE)
        interface = named_interface or (loopback_interface() if self.one_machine else None)
        return use_environment({INTERFACE_VARIABLE: interface} if interface else {})

    def open_ending(self, epoch: int = 0) -> Ending:
        """Return the record of how the run `epoch` ends, which is how the job ends unless it is a comparison."""
        return Ending(self.shared_store, 0 if self.has_one_end else epoch)

    def is_evicted(self, node: int) -> bool:
        """Whether the others go on without a node, which needs `survive`; then also True if the store is gone."""
        if not self.transport.survive:
            return False
        from decentral.runtime.survival.protocol.liveness import Liveness

        with suppress(StoreError):
            return Liveness(self.store).is_dead(node)
        return True

    def report(self, epoch: int, error: DecentralError) -> None:
        """Publish the error with which this node ends the run, so that the other nodes can name the cause.

        Nothing is published if another node has reported first, or if the job goes on without this node.
        """
        if not self.is_evicted(self.rank):
            self.open_ending(epoch).decide(Cause(error.exit_code, str(error), self.job.rank))
