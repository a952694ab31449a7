"""Connects a node to its neighbors at the start of a run, and chooses the kind of link for each edge.

`World.build_connector` builds a `Connector`, which follows the transport's line in `config/transports.py`: NCCL between
nodes that have a GPU of their own, then shared memory within the host, then the transport's opener for the neighbors
that are left. The two ends of an edge find each other through the job's key-value store.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from pkgutil import resolve_name
from socket import socket
from time import monotonic
from typing import Any, NamedTuple

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config.transports import TRANSPORTS
from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.runtime.transport.authentication import authenticate
from decentral.runtime.transport.link_errors import describe_error
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media import shared_memory
from decentral.runtime.transport.media.process_group_links import Backend, Communicator, ProcessGroupLink
from decentral.runtime.transport.media.shared_memory import (
    NO_DOMAIN,
    LocalListener,
    SharedFramePool,
    SharedLink,
    connect_locally,
)
from decentral.runtime.transport.media.tcp import TcpLink
from decentral.runtime.transport.secret import read_secret
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.encrypted_stream import StreamEnd
from decentral.runtime.transport.tcp.pairing import Pairing

CPU_MEMORY = "CPU memory"

MakeLink = Callable[[int], Link]
"""Makes the link to one neighbor; both ends call it at about the same time."""

Opener = Callable[["Connector", Sequence[int], float], Mapping[int, Link]]
"""`open_links(connector, neighbors, deadline)` returns a link to each of the neighbors; `openers.py` has examples.

All nodes call their opener at about the same time. The neighbors, which may be none, come in an order of edges that all
nodes share, so connecting to them one by one cannot deadlock. `deadline` is a time of `monotonic`. For a neighbor that
does not answer by then, the opener raises `connector.build_error(neighbor, error)`.
"""


class LinkGroup(NamedTuple):
    """Links of one node that send from the same frame pool."""

    links: dict[int, Link]
    frame_pool: FramePool
    communicator: Communicator | None = None  # launches the links' exchanges, if they are NCCL's


@dataclass(frozen=True)
class Links:
    """All links of one node."""

    groups: tuple[LinkGroup, ...] = ()

    @property
    def by_neighbor(self) -> dict[int, Link]:
        """All links, by neighbor."""
        return {neighbor: link for link_group in self.groups for neighbor, link in link_group.links.items()}

    def describe(self) -> str:
        """Describe which neighbors are linked how, as `nodes 1, 2 (shared memory) and node 5 (gloo)`."""
        neighbors: dict[str, list[int]] = {}
        for neighbor, link in sorted(self.by_neighbor.items()):
            neighbors.setdefault(link.name, []).append(neighbor)
        return " and ".join(
            f"node{'s' * (len(others) > 1)} {', '.join(map(str, others))} ({name})"
            for name, others in neighbors.items()
        )

    def close(self) -> None:
        """Close the connections and free the memory."""
        for link_group in self.groups:
            for link in link_group.links.values():
                link.close()
            if link_group.communicator is not None:
                link_group.communicator.close()
            link_group.frame_pool.close()


def count_seconds_left(deadline: float) -> float:
    """Return the seconds until a time of `monotonic`; at least a millisecond, since a timeout of 0 may mean none."""
    return max(deadline - monotonic(), 1e-3)


def describe_memory(backend: Backend | None, node: int) -> str:
    """Name the memory in which a node computes: its GPU, or CPU_MEMORY. NCCL links only nodes on different GPUs."""
    return CPU_MEMORY if backend is None else backend.memory_id or f"node {node}"


def describe_any(nodes: Iterable[int]) -> str:
    """Name the nodes of which one has failed, as `node 1` or `node 1, 3 or 5`; NCCL does not tell which."""
    *others, last = sorted(nodes)
    return f"node {', '.join(map(str, others))} or {last}" if others else f"node {last}"


def separate_hosts_error(node: int, other: int) -> MissingEnvironmentError:
    """Return the error for nodes that `transport: shared-memory` cannot connect."""
    return MissingEnvironmentError(
        f"transport: shared-memory, but nodes {node} and {other} share no memory: they are on different hosts, in "
        "different network namespaces, of different users, or on a system without it (see `decentral doctor`); use auto"
    )


@dataclass(frozen=True)
class Connector:
    """Connects one node of a run to its neighbors."""

    node: int
    store: Store  # shared by all nodes, and used by this run only
    device: Any  # the network device on which gloo listens, as `create_gloo_group` takes it
    timeout_s: float  # for connecting all links together
    transport: str = "auto"  # a key of `TRANSPORTS`
    make_mpi_link: MakeLink | None = None  # None in a process without MPI
    largest: int = 0  # bytes of the largest frame expected, for links that post receives ahead; 0 to post none
    backend: Backend | None = None  # NCCL, or a stand-in for it; None if the node cannot use NCCL
    nodes: int = 0  # of the run; with a backend, all of them call `connect` together
    pinned: bool = False  # whether the node computes on a GPU, so that frames in CPU memory should be page-locked
    port: Port | None = None  # if given, encrypted TCP through this port replaces the transport's opener
    address: str = ""  # of this host, for error messages
    pace: Callable[[Link, int], Link] = lambda link, _: link  # slows a link down, in an emulated network
    is_bulk: bool = True  # whether links over TCP carry so much that they may need several connections

    def connect(self, neighbors: Iterable[int]) -> Links:
        """Connect to each neighbor.

        Raises:
            LostNeighborError: a neighbor did not answer in time.
            MissingEnvironmentError: the transport cannot reach a neighbor.
        """
        ordered = sorted(neighbors)  # one order of edges for all nodes, so no two can wait for each other
        deadline = monotonic() + self.timeout_s
        gpu_group = self._connect_between_gpus(ordered, deadline)
        link_groups = [] if gpu_group is None else [gpu_group]
        remaining = [neighbor for neighbor in ordered if gpu_group is None or neighbor not in gpu_group.links]
        if remaining:
            link_groups.append(self._connect_through_cpu_memory(remaining, deadline))
        return Links(tuple(link_groups))

    def connect_nobody(self) -> Links:
        """Return an empty set of links with a frame pool, to which links can be added while the node runs."""
        shared = TRANSPORTS[self.transport].uses_shared_memory and shared_memory.memory_domain() is not None
        return Links((LinkGroup({}, self._create_frame_pool(shared)),))

    def _create_frame_pool(self, shared: bool) -> FramePool:
        return SharedFramePool(f"decentral-node-{self.node}") if shared else FramePool(self.pinned)

    def _connect_between_gpus(self, neighbors: Sequence[int], deadline: float) -> LinkGroup | None:
        """Join the communicator of the nodes with a GPU of their own, and link the neighbors in it; None if outside."""
        if not TRANSPORTS[self.transport].uses_nccl:
            return None
        self.store.set(f"memory/{self.node}", describe_memory(self.backend, self.node))  # others may have a GPU
        if self.backend is None:
            return None
        members = self._list_gpu_owners(deadline)
        if self.node not in members or len(members) == 1:
            return None
        linked = sorted({*neighbors} & {*members})
        communicator = None
        try:
            store = PrefixStore("communicator", self.store)
            communicator = Communicator(self.backend, store, self.node, members, count_seconds_left(deadline))
            communicator.shake_hands(linked, count_seconds_left(deadline))
        except (RuntimeError, BrokenLinkError) as error:
            if communicator is None:
                raise self._build_error("all nodes on GPUs", error) from error
            communicator.close()
            raise self._build_error(describe_any(linked), error) from error
        links: dict[int, Link] = {neighbor: ProcessGroupLink(communicator, neighbor) for neighbor in linked}
        return LinkGroup(links, communicator.frame_pool, communicator)

    def _list_gpu_owners(self, deadline: float) -> list[int]:
        """Return the nodes that have a GPU of their own; under `transport: nccl`, raise unless those are all."""
        memories = [self.read_key(f"memory/{node}", node, deadline) for node in range(self.nodes)]
        users = Counter(memories)
        others = [node for node, memory in enumerate(memories) if memory == CPU_MEMORY or users[memory] > 1]
        if others and self.transport == "nccl":
            first = others[0]
            memory = memories[first]
            if memory == CPU_MEMORY:
                reason = f"node {first} computes on the CPU"
            else:
                second = memories.index(memory, first + 1)
                reason = f"nodes {first} and {second} share the GPU {memory}, which NCCL does not support"
            raise MissingEnvironmentError(f"transport: nccl, but {reason}; use auto, which links them through the host")
        return sorted({*range(self.nodes)} - {*others})

    def _connect_through_cpu_memory(self, neighbors: Sequence[int], deadline: float) -> LinkGroup:
        """Link neighbors by shared memory where the transport allows it, and the others by its opener."""
        may_share = TRANSPORTS[self.transport].uses_shared_memory
        local_sockets = self._connect_within_host(neighbors, deadline) if may_share else {}
        frame_pool = self._create_frame_pool(shared=bool(local_sockets))
        local_links: dict[int, Link] = {}
        if isinstance(frame_pool, SharedFramePool):
            local_links = {j: self.pace(SharedLink(end, frame_pool), j) for j, end in local_sockets.items()}
        remaining = [neighbor for neighbor in neighbors if neighbor not in local_links]
        links = {**local_links, **self._call_opener(remaining, deadline)}
        # TLS has proven the secret for links over TCP.
        self._authenticate(links if self.port is None else local_links, frame_pool, deadline)
        return LinkGroup(links, frame_pool)

    def _call_opener(self, neighbors: Sequence[int], deadline: float) -> Mapping[int, Link]:
        path = TRANSPORTS[self.transport if self.port is None else "tcp"].opener
        if path is None:
            assert not neighbors
            return {}
        open_links: Opener = resolve_name(path)
        return open_links(self, neighbors, deadline)

    def _authenticate(self, links: Mapping[int, Link], frame_pool: FramePool, deadline: float) -> None:
        """Check that the other ends of some links know the job's secret, if there is one."""
        if (secret := read_secret()) is None:
            return
        # All nodes take their edges in the same order, so no two can wait for each other.
        for neighbor in sorted(links, key=lambda neighbor: sorted((self.node, neighbor))):
            try:
                authenticate(links[neighbor], frame_pool, secret, (self.node, neighbor), count_seconds_left(deadline))
            except BrokenLinkError as error:
                raise self.build_error(neighbor, error) from error

    def _connect_within_host(self, neighbors: Sequence[int], deadline: float) -> dict[int, socket]:
        """Return a Unix socket to each neighbor that can share memory with this node."""
        is_required = self.transport == "shared-memory"
        if (domain := shared_memory.memory_domain()) is None:
            self.store.set(f"host/{self.node}", NO_DOMAIN)
            if is_required:
                raise separate_hosts_error(self.node, neighbors[0])
            return {}
        with closing(LocalListener()) as listener:
            self.store.set(f"host/{self.node}", f"{domain} {listener.address}")
            addresses: dict[int, str] = {}  # of the neighbors in this node's domain
            for neighbor in neighbors:
                their_domain, _, address = self.read_key(f"host/{neighbor}", neighbor, deadline).rpartition(" ")
                if their_domain == domain:
                    addresses[neighbor] = address
            elsewhere = [neighbor for neighbor in neighbors if neighbor not in addresses]
            if elsewhere and is_required:
                raise separate_hosts_error(self.node, elsewhere[0])
            connections: dict[int, socket] = {}
            try:
                connect_locally(connections, self.node, addresses, listener, deadline)
            except OSError as error:
                raise self.build_error(min(addresses.keys() - connections.keys()), error) from error
            return connections

    def read_key(self, key: str, neighbor: int, deadline: float) -> str:
        """Wait until a neighbor has set a key of the store, and return its value.

        Raises:
            LostNeighborError: the key is not set by the deadline, a time of `monotonic`.
        """
        try:
            self.store.wait([key], timedelta(seconds=count_seconds_left(deadline)))
            return str(self.store.get(key).decode())
        except StoreError as error:
            raise self.build_error(neighbor, error) from error

    def connect_over_tcp(self, neighbors: Sequence[int], timeout_s: float) -> dict[int, TcpLink]:
        """Link nodes by encrypted TCP through the port, even if they are on this host; raises LostNeighborError."""
        assert self.port is not None
        if not neighbors:
            return {}
        try:
            outcomes = Pairing(self.node, self.port, self.store, timeout_s, is_bulk=self.is_bulk).connect(neighbors)
        except StoreError as error:
            raise self.build_error(neighbors[0], error) from error
        links = {j: TcpLink(end, self.pinned) for j, end in outcomes.items() if isinstance(end, StreamEnd)}
        for neighbor, outcome in outcomes.items():
            if isinstance(outcome, StreamEnd):
                continue
            for link in links.values():
                link.close()
            if isinstance(outcome, TimeoutError):
                raise self.build_error(neighbor, outcome)
            raise LostNeighborError(str(outcome))
        return links

    def build_error(self, neighbor: int, error: Exception) -> LostNeighborError:
        """Return the error for a neighbor to which this node could not connect in time."""
        return self._build_error(f"node {neighbor}", error)

    def _build_error(self, whom: str, error: Exception) -> LostNeighborError:
        return LostNeighborError(
            f"node {self.node} could not connect to {whom} within {self.timeout_s:g} s "
            f"({describe_error(error)}); check that its process started, or raise transport.connect_timeout_s"
        )
