"""Connects a node to its neighbors: chooses the transport of each edge, and brings its two ends together."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from socket import socket
from threading import local
from time import monotonic
from typing import Any, NamedTuple

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.errors import DecentralError, LostNeighborError, MissingEnvironmentError
from decentral.runtime.transport.authentication import authenticate, read_secret
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media import shared_memory
from decentral.runtime.transport.media.gloo import GlooLink, describe_error
from decentral.runtime.transport.media.process_group_links import Backend, ProcessGroupLink, StreamFramePool
from decentral.runtime.transport.media.shared_memory import (
    NO_DOMAIN,
    LocalListener,
    SharedFramePool,
    SharedLink,
    connect_locally,
)
from decentral.runtime.transport.media.tcp import TcpLink
from decentral.runtime.transport.store.timed_store import call_within
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.pairing import Pairing
from decentral.runtime.transport.tcp.sealed_stream import StreamEnd

_CONNECTING_AT_ONCE = 8
_GRACE_S = 2.0
MAIN_MEMORY = "main memory"

MakeLink = Callable[[int], Link]
"""Makes the link to one neighbor; both ends call it at about the same time."""


class LinkGroup(NamedTuple):
    """Links of one node, in the order in which an exchange begins them, and the memory that they send from."""

    links: dict[int, Link]
    frame_pool: FramePool


@dataclass(frozen=True)
class Links:
    """All links of one node."""

    groups: tuple[LinkGroup, ...] = ()

    @property
    def by_neighbor(self) -> dict[int, Link]:
        """All links, by neighbor."""
        return {neighbor: link for link_group in self.groups for neighbor, link in link_group.links.items()}

    def describe(self) -> str:
        """Describe which neighbors are linked how, as `shared memory to 1, 2; gloo to 5`."""
        neighbors: dict[str, list[int]] = {}
        for neighbor, link in sorted(self.by_neighbor.items()):
            neighbors.setdefault(link.name, []).append(neighbor)
        return "; ".join(f"{name} to {', '.join(map(str, others))}" for name, others in neighbors.items())

    def close(self) -> None:
        """Close the connections and free the memory."""
        for link_group in self.groups:
            for link in link_group.links.values():
                link.close()
            link_group.frame_pool.close()


def describe_memory(backend: Backend | None, node: int) -> str:
    """Return a text that differs between nodes if NCCL can link them; MAIN_MEMORY for a node that cannot use it."""
    return MAIN_MEMORY if backend is None else backend.memory_id or f"node {node}"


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
    store: Store  # of this run alone, shared by all nodes
    device: Any  # on which gloo listens, as `create_gloo_group` takes it
    timeout_s: float  # to connect all links together
    transport: str = "auto"  # or `gloo`, `tcp`, `shared-memory`, `mpi`, `nccl`
    make_mpi_link: MakeLink | None = None  # None in a process without MPI
    largest: int = 0  # bytes of the receives that are posted ahead at first; 0 for none
    backend: Backend | None = None  # of process group links; None if there are none
    transfer_timeout_s: float = 30.0  # for one exchange over a process group link
    pinned: bool = False  # whether the node computes on a GPU, so that frames in main memory should be page-locked
    port: Port | None = None  # through which to link hosts by encrypted TCP; None for gloo or MPI
    address: str = ""  # of this host, for errors
    pace: Callable[[GlooLink | TcpLink, int], Link] = lambda link, _: link  # returns a link as the node uses it
    is_bulk: bool = True  # whether links over TCP may need several connections

    def connect(self, neighbors: Iterable[int], colors: Mapping[int, int] | None = None) -> Links:
        """Connect to each neighbor.

        Args:
            colors: by neighbor, the color of the edge in an edge coloring of the whole graph. Without it edges are used
                in ascending order, which is as safe, and slower.

        Raises:
            LostNeighborError: a neighbor did not answer in time.
            MissingEnvironmentError: the transport cannot reach a neighbor.
        """

        def color_and_edge(neighbor: int) -> tuple[int, list[int]]:
            return (colors or {}).get(neighbor, 0), sorted((self.node, neighbor))

        # Every node takes its edges in the same global order, so no two can wait for each other.
        ordered = sorted(neighbors, key=color_and_edge)
        deadline = monotonic() + self.timeout_s
        colored = self._connect_process_groups(ordered, deadline)
        rest = [neighbor for neighbor in ordered if colored is None or neighbor not in colored.links]
        link_groups = [colored] if colored else []
        return Links((*link_groups, self._over_the_host(rest, deadline)) if rest else tuple(link_groups))

    def connect_nobody(self) -> Links:
        """Return links to which those to neighbors can be added while the node runs."""
        shared = self.transport in ("auto", "shared-memory") and shared_memory.memory_domain() is not None
        return Links((LinkGroup({}, self._create_frame_pool(shared)),))

    def _create_frame_pool(self, shared: bool) -> FramePool:
        return SharedFramePool(f"decentral-node-{self.node}") if shared else FramePool(self.pinned)

    def _connect_process_groups(self, ordered: Sequence[int], deadline: float) -> LinkGroup | None:
        """Connect, one color after the other, to the neighbors that compute in other memory than this node."""
        if self.transport not in ("auto", "nccl"):
            return None
        own = describe_memory(self.backend, self.node)
        self.store.set(f"memory/{self.node}", own)  # also without a GPU: neighbors may have one
        if self.backend is None:
            return None
        memories = {other: self._read(f"memory/{other}", other, deadline) for other in ordered}
        same = [other for other, memory in memories.items() if memory in (own, MAIN_MEMORY)]
        if same and self.transport == "nccl":
            reason = (
                f"node {same[0]} computes on the CPU"
                if memories[same[0]] == MAIN_MEMORY
                else f"nodes {self.node} and {same[0]} share the GPU {own}, which NCCL refuses"
            )
            raise MissingEnvironmentError(f"transport: nccl, but {reason}; use auto, which links them through the host")
        links: dict[int, Link] = {}
        try:
            for neighbor in ordered:
                if neighbor not in same:
                    links[neighbor] = self._connect_process_group(neighbor, self.backend, deadline)
        except DecentralError:
            for link in links.values():
                link.close()
            raise
        return LinkGroup(links, StreamFramePool(self.backend.stream)) if links else None

    def _connect_process_group(self, neighbor: int, backend: Backend, deadline: float) -> ProcessGroupLink:
        low, high = sorted((self.node, neighbor))
        edge = PrefixStore(f"colored/{low}-{high}", self.store)
        try:
            return ProcessGroupLink(
                backend, edge, int(self.node == high), max(deadline - monotonic(), 1e-3), self.transfer_timeout_s
            )
        except (RuntimeError, BrokenLinkError) as error:
            raise self._connect_error(neighbor, error) from error

    def _over_the_host(self, ordered: Sequence[int], deadline: float) -> LinkGroup:
        may_share = self.transport in ("auto", "shared-memory")
        near = self._connect_within_host(ordered, deadline) if may_share else {}
        far = [neighbor for neighbor in ordered if neighbor not in near]
        frame_pool = self._create_frame_pool(bool(near))
        links: dict[int, Link] = {}
        if isinstance(frame_pool, SharedFramePool):
            links = {neighbor: SharedLink(connection, frame_pool) for neighbor, connection in near.items()}
        links |= self._between_hosts(far, deadline)
        # TLS has proven the secret for links over TCP.
        self._authenticate(
            {j: link for j, link in links.items() if j in near or self.port is None}, frame_pool, deadline
        )
        return LinkGroup(links, frame_pool)

    def _authenticate(self, links: Mapping[int, Link], frame_pool: FramePool, deadline: float) -> None:
        """Check that the other ends of some links know the job's secret, if there is one."""
        if (secret := read_secret()) is None:
            return
        # All nodes take their edges in the same order, so no two can wait for each other.
        for neighbor in sorted(links, key=lambda neighbor: sorted((self.node, neighbor))):
            try:
                timeout_s = max(deadline - monotonic(), 1e-3)
                authenticate(links[neighbor], frame_pool, secret, (self.node, neighbor), timeout_s)
            except BrokenLinkError as error:
                raise self._connect_error(neighbor, error) from error

    def _connect_within_host(self, neighbors: Sequence[int], deadline: float) -> dict[int, socket]:
        """Connect to the neighbors that share memory with this node."""
        if (domain := shared_memory.memory_domain()) is None:
            self.store.set(f"host/{self.node}", NO_DOMAIN)
            if self.transport == "shared-memory":
                raise separate_hosts_error(self.node, neighbors[0])
            return {}
        with closing(LocalListener()) as listener:
            self.store.set(f"host/{self.node}", f"{domain} {listener.address}")
            hosts = {other: self._read(f"host/{other}", other, deadline).rpartition(" ") for other in neighbors}
            near = {other: address for other, (other_domain, _, address) in hosts.items() if other_domain == domain}
            if len(near) < len(hosts) and self.transport == "shared-memory":
                raise separate_hosts_error(self.node, next(other for other in hosts if other not in near))
            connections: dict[int, socket] = {}
            try:
                connect_locally(connections, self.node, near, listener, deadline)
            except OSError as error:
                raise self._connect_error(min(near.keys() - connections.keys()), error) from error
            return connections

    def _read(self, key: str, neighbor: int, deadline: float) -> str:
        try:
            self.store.wait([key], timedelta(seconds=max(deadline - monotonic(), 0.001)))
            return str(self.store.get(key).decode())
        except RuntimeError as error:
            raise self._connect_error(neighbor, error) from error

    def _between_hosts(self, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:
        if self.port is not None:
            links = self.connect_over_tcp(neighbors, deadline - monotonic())
            return {neighbor: self.pace(link, neighbor) for neighbor, link in links.items()}
        if self.transport in ("auto", "mpi") and self.make_mpi_link is not None:
            return {neighbor: self.make_mpi_link(neighbor) for neighbor in neighbors}
        if self.transport == "mpi":
            raise MissingEnvironmentError("transport: mpi needs ranks started by mpirun; start them so, or use auto")
        thread_local = local()
        self.store.set(f"address/{self.node}", self.address)
        # Now, since the store's host may have given up by the time of an error.
        addresses = {other: self._read(f"address/{other}", other, deadline) for other in neighbors}

        def make_link(neighbor: int) -> Link:
            low, high = sorted((self.node, neighbor))
            try:
                # Each thread has its own client, since a wait in a TCPStore blocks all users of the same one.
                thread_local.store = getattr(thread_local, "store", None) or self.store.clone()  # type: ignore[attr-defined]
                edge = PrefixStore(f"edge/{low}-{high}", thread_local.store)
                timeout_s = max(deadline - monotonic(), 0.001)
                end = int(self.node == high)
                link = partial(GlooLink, edge, end, self.device, timeout_s, self.largest, self.pinned)
                # gloo tries again and again if packets vanish, far beyond its timeout.
                return self.pace(call_within(timeout_s + _GRACE_S, link), neighbor)
            except (RuntimeError, TimeoutError) as error:
                raise self._connect_error(neighbor, error, addresses[neighbor]) from error

        with ThreadPoolExecutor(_CONNECTING_AT_ONCE) as pool:
            return dict(zip(neighbors, pool.map(make_link, neighbors), strict=True))

    def connect_over_tcp(self, neighbors: Sequence[int], timeout_s: float) -> dict[int, TcpLink]:
        """Link with some nodes through the port, also with those of this host; raises LostNeighborError."""
        assert self.port is not None
        if not neighbors:
            return {}
        try:
            outcomes = Pairing(self.node, self.port, self.store, timeout_s, is_bulk=self.is_bulk).connect(neighbors)
        except RuntimeError as error:  # of the store
            raise self._connect_error(neighbors[0], error) from error
        links = {j: TcpLink(end, self.pinned) for j, end in outcomes.items() if isinstance(end, StreamEnd)}
        for neighbor, outcome in outcomes.items():
            if isinstance(outcome, StreamEnd):
                continue
            for link in links.values():
                link.close()
            if isinstance(outcome, TimeoutError):
                raise self._connect_error(neighbor, outcome)
            raise LostNeighborError(str(outcome))
        return links

    def _connect_error(self, neighbor: int, error: Exception, address: str = "") -> LostNeighborError:
        if address:
            return LostNeighborError(
                f"node {self.node} at {self.address} could not connect to node {neighbor} at {address} "
                f"({str(error).splitlines()[0]}); gloo needs all TCP ports above 1023 at these addresses: check "
                "firewalls, NAT and transport.interface, or use transport: tcp, which needs one port"
            )
        return LostNeighborError(
            f"node {self.node} could not connect to node {neighbor} within {self.timeout_s:g} s "
            f"({describe_error(error)}); check that its process started, or raise transport.connect_timeout_s"
        )
