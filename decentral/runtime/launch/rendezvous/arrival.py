"""The steps by which a rank enters its job: it meets the other ranks, is admitted, and chooses where to listen.

`World.join` calls `find_supervisor`, `apply_supervisor_settings` and `arrive`, in this order.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import SOCKET_VARIABLE, SUPERVISED_SCRIPT, LaunchedRank
from decentral.runtime.launch.rendezvous.admission import Settings, admit
from decentral.runtime.launch.rendezvous.job_secret import has_common_secret
from decentral.runtime.launch.rendezvous.link_address import LinkAddress, choose_link_address
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.store_rendezvous import Rendezvous, get_named_interface, meet
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.own_port import OwnPort

if TYPE_CHECKING:
    from decentral.runtime.launch.supervision.supervisor_socket import SupervisorClient


@dataclass(frozen=True)
class Arrival:
    """What a rank has after it has met the other ranks.

    Attributes:
        store: the store that all ranks share.
        supervisors_store: the store in which supervisors agree on the job's end. It is `store` itself, unless the job
            has supervisors but not `survive`.
        port: makes and accepts the connections of links over TCP.
        link_address: where gloo and NCCL listen.
        close: frees the port, unless it belongs to the rank's supervisor.
        keeper: the process that hosts `store`, if this rank has started one.
        returns: whether the rank joins a job that is already running.
        follows_another: at rank 0, whether torchrun has run an earlier attempt of the job.
    """

    store: Store
    supervisors_store: Store
    port: Port
    link_address: LinkAddress
    close: Callable[[], None]
    keeper: StoreKeeper | None = None
    returns: bool = False
    follows_another: bool = False


def find_supervisor(timeout_s: float) -> "SupervisorClient | None":
    """Return the client of this process's supervisor; None if it has none."""
    path = os.environ.get(SOCKET_VARIABLE)
    if not path:
        return None
    from decentral.runtime.launch.supervision.supervisor_socket import SupervisorClient

    return SupervisorClient(path, timeout_s)


def apply_supervisor_settings(
    launched: LaunchedRank,
    transport: Transport,
    supervisor: "SupervisorClient | None",
    max_nodes: int | None,
    ranks_per_node: int,
) -> tuple[LaunchedRank, Transport]:
    """Return `launched` and `transport`, corrected by what the rank's supervisor knows of the job.

    With `max_nodes`, the size becomes that of the largest job, and the ranks that have not joined yet are listed as
    vacant. Without a supervisor nothing changes.

    Raises:
        ConfigError: `max_nodes` is given without a supervisor, or does not fit the job.
    """
    if supervisor is None:
        if max_nodes is not None:
            raise ConfigError("found max_nodes without a supervisor; start the script with `decentral supervise`")
        return launched, transport
    size = launched.size
    from decentral.runtime.launch.supervision.places import open_places

    vacant = open_places(supervisor.store, max_nodes, ranks_per_node) if SUPERVISED_SCRIPT in os.environ else []
    if max_nodes is not None:
        transport = transport.model_copy(update={"vacant": vacant})
        size = max_nodes * ranks_per_node
    _, keeps_out_hosts = supervisor.describe_host()
    one_machine = keeps_out_hosts or launched.local_size == size
    return replace(launched, size=size, one_machine=one_machine), transport


def arrive(
    launched: LaunchedRank,
    transport: Transport,
    digest: int,
    settings: Settings | None,
    supervisor: "SupervisorClient | None",
    mpi_context: MPIContext | None,
) -> Arrival:
    """Meet the other ranks. All ranks that start the job call this together.

    Args:
        digest: digest of the experiment, which must be the same on all ranks.
        settings: the experiment's settings, so that an error can name the setting that differs between ranks.
        supervisor: the connection to this rank's supervisor; None if it has none.

    Raises:
        ConfigError: rank 0 has another experiment or secret.
        LostNeighborError: a rank did not come in time.
        MissingEnvironmentError: the others cannot be reached.
    """
    starting_ranks = transport.list_starting_nodes(launched.size)
    if transport.survive:
        return _arrive_at_replica(launched, transport, digest, settings, supervisor)
    rendezvous = _meet_at_store(launched, transport, mpi_context)
    admit(rendezvous.store, launched.rank, starting_ranks, digest, settings)
    if supervisor is not None:
        met_at, _ = supervisor.describe_host()
        link_address = choose_link_address(launched, transport, rendezvous, met_at)
        return Arrival(rendezvous.store, supervisor.store, supervisor, link_address, _keep_port, rendezvous.keeper)
    link_address = choose_link_address(launched, transport, rendezvous)
    secret = None
    if not has_common_secret(launched.one_machine):
        from decentral.runtime.launch.rendezvous.shared_secret import share_secret

        secret = share_secret(rendezvous.store, launched.rank, launched.size)
    port = OwnPort(_choose_place(launched, transport, link_address), rendezvous.store, secret)
    return Arrival(
        rendezvous.store,
        rendezvous.store,
        port,
        link_address,
        port.close,
        rendezvous.keeper,
        follows_another=rendezvous.follows_another,
    )


def _arrive_at_replica(
    launched: LaunchedRank,
    transport: Transport,
    digest: int,
    settings: Settings | None,
    supervisor: "SupervisorClient | None",
) -> Arrival:
    """Enter a job with `survive`, whose store has a replica in each supervisor, or in each rank that has none."""
    from decentral.runtime.survival.protocol.liveness import was_linked

    store: Store
    port: Port
    if supervisor is None:
        from decentral.runtime.launch.rendezvous.endpoint_rendezvous import meet_endpoints

        job = meet_endpoints(launched, transport, has_own_store=dist.is_initialized())
        store = job.store
        port = job.calls
        close = job.close
        describe_host = job.describe_host
    else:  # the supervisors have met already
        store = supervisor.store
        port = supervisor
        close = _keep_port
        describe_host = supervisor.describe_host
    admit(store, launched.rank, transport.list_starting_nodes(launched.size), digest, settings)
    met_at, _ = describe_host()
    link_address = choose_link_address(launched, transport, Rendezvous(store, ""), met_at)
    return Arrival(store, store, port, link_address, close, returns=was_linked(store, launched.rank))


def _keep_port() -> None:
    """Do nothing, since the port belongs to the rank's supervisor."""


def _meet_at_store(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None) -> Rendezvous:
    """Meet at torch's store on the first host. Across hosts its calls get a timeout, in case that host falls silent."""
    rendezvous = meet(launched, transport, mpi_context)
    if launched.one_machine:
        return rendezvous
    return rendezvous._replace(store=TimedStore(lambda: rendezvous.store, transport.connect_timeout_s))


def _choose_place(launched: LaunchedRank, transport: Transport, link_address: LinkAddress) -> Place:
    """Return where this rank listens for TCP links. Across hosts it prefers MASTER_PORT, if that is free here."""
    loopback = LOOPBACK if launched.one_machine else ""
    known_as = launched.master if launched.rank == 0 and launched.master is not None else link_address.address
    port = 0 if launched.one_machine else (launched.port or 0)
    place = Place.read(loopback, get_named_interface(transport), launched.local_rank, port, known_as)
    return replace(place, needs_port=False) if place.port == launched.port else place
