"""The functions that open links over gloo, MPI and encrypted TCP. `config/transports.py` names them.

Each is an `Opener` of `connect.py`: `Connector` calls it for the neighbors that neither NCCL nor shared memory links.
The opener of a new transport can stand in one file with its link.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import local
from time import monotonic

from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.runtime.transport.connect import Connector, count_seconds_left
from decentral.runtime.transport.links import Link
from decentral.runtime.transport.media.gloo import GlooLink
from decentral.runtime.transport.store.timed_store import call_within

_CONNECTING_AT_ONCE = 8
_GRACE_S = 2.0  # beyond gloo's own timeout, after which its attempt to connect is abandoned


def open_tcp_links(connector: Connector, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:
    """Link neighbors by encrypted TCP, through the connector's port."""
    links = connector.connect_over_tcp(neighbors, deadline - monotonic())
    return {neighbor: connector.pace(link, neighbor) for neighbor, link in links.items()}


def open_mpi_links(connector: Connector, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:  # noqa: ARG001
    """Link neighbors by MPI, which has connected all ranks already; raises MissingEnvironmentError without MPI."""
    if connector.make_mpi_link is None:
        raise MissingEnvironmentError(
            "transport: mpi needs ranks started by mpirun; start them with mpirun, or use auto"
        )
    return {neighbor: connector.make_mpi_link(neighbor) for neighbor in neighbors}


def open_mpi_or_gloo_links(connector: Connector, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:
    """Link neighbors by MPI if this process has it, and otherwise by gloo."""
    if connector.make_mpi_link is not None:
        return open_mpi_links(connector, neighbors, deadline)
    return open_gloo_links(connector, neighbors, deadline)


def open_gloo_links(connector: Connector, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:
    """Link each neighbor by a gloo group of two ranks; several threads connect at once."""
    connector.store.set(f"address/{connector.node}", connector.address)
    # The addresses are for error messages. They are read now, since the store's host may be gone after an error.
    addresses = {other: connector.read_key(f"address/{other}", other, deadline) for other in neighbors}
    thread_local = local()

    def open_link(neighbor: int) -> Link:
        low, high = sorted((connector.node, neighbor))
        rank_in_pair = int(connector.node == high)
        try:
            # Each thread has its own client, since a wait in a TCPStore blocks all users of the same client.
            if not hasattr(thread_local, "store"):
                thread_local.store = connector.store.clone()  # type: ignore[attr-defined]
            edge_store = PrefixStore(f"edge/{low}-{high}", thread_local.store)
            timeout_s = count_seconds_left(deadline)
            connect = partial(
                GlooLink, edge_store, rank_in_pair, connector.device, timeout_s, connector.largest, connector.pinned
            )
            # If packets vanish, gloo tries again and again, far beyond its timeout.
            return connector.pace(call_within(timeout_s + _GRACE_S, connect), neighbor)
        except (RuntimeError, TimeoutError) as error:
            raise _build_gloo_error(connector, neighbor, addresses[neighbor], error) from error

    with ThreadPoolExecutor(_CONNECTING_AT_ONCE) as pool:
        return dict(zip(neighbors, pool.map(open_link, neighbors), strict=True))


def _build_gloo_error(connector: Connector, neighbor: int, address: str, error: Exception) -> LostNeighborError:
    """Return the error for a gloo link that did not connect; `address` is the neighbor's, and empty on one machine."""
    if not address:
        return connector.build_error(neighbor, error)
    return LostNeighborError(
        f"node {connector.node} at {connector.address} could not connect to node {neighbor} at {address} "
        f"({str(error).splitlines()[0]}); gloo needs all TCP ports above 1023 at these addresses: check "
        "firewalls, NAT and transport.interface, or use transport: tcp, which needs one port"
    )
