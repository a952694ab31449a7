"""What a rank gets when it arrives at its job: the store, its port, and the address at which gloo would listen."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous.admission import Settings, admit
from decentral.runtime.launch.rendezvous.endpoint_meeting import meet_endpoints
from decentral.runtime.launch.rendezvous.link_address import LinkAddress, choose_link_address
from decentral.runtime.launch.rendezvous.meeting import Meeting, get_named_interface, meet
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.supervision.places import open_places
from decentral.runtime.launch.supervision.supervisor_socket import SupervisorClient
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.calls import Port
from decentral.runtime.transport.tcp.own_port import OwnPort


@dataclass(frozen=True)
class Arrival:
    """One rank in its job.

    Args:
        supervisors_store: that in which supervisors agree on the job's end; `store`, if the job survives failures.
        close: frees the port, if it is the rank's own.
        keeper: of `store`, if this rank has started one.
    """

    store: Store
    supervisors_store: Store
    port: Port
    link_address: LinkAddress
    close: Callable[[], None]
    keeper: StoreKeeper | None = None


def read_place(
    launched: LaunchedRank,
    transport: Transport,
    supervisor: SupervisorClient | None,
    max_nodes: int | None,
    ranks_per_node: int,
) -> tuple[LaunchedRank, Transport]:
    """Return the rank and its settings, with what its supervisor knows, and with the job's vacant places.

    Raises:
        ConfigError: the job cannot have so many nodes at most.
    """
    if supervisor is None:
        if max_nodes is not None:
            raise ConfigError("found max_nodes without a supervisor; start the script with `decentral supervise`")
        return launched, transport
    size = launched.size
    if max_nodes is not None:
        transport = transport.model_copy(update={"vacant": open_places(supervisor.store, max_nodes, ranks_per_node)})
        size = max_nodes * ranks_per_node
    _, keeps_out_hosts = supervisor.describe_host()
    return replace(launched, size=size, one_machine=keeps_out_hosts or launched.local_size == size), transport


def arrive(
    launched: LaunchedRank,
    transport: Transport,
    digest: int,
    settings: Settings | None,
    supervisor: SupervisorClient | None,
    mpi_context: MPIContext | None,
) -> Arrival:
    """Meet the other ranks; all that start the job call this together.

    Raises:
        ConfigError: rank 0 has another experiment or secret.
        LostNeighborError: a rank did not come in time.
        MissingEnvironmentError: the others cannot be reached.
    """
    starting = transport.list_starting_nodes(launched.size)
    if transport.survive and supervisor is None:
        job = meet_endpoints(launched, transport, has_own_store=dist.is_initialized())
        admit(job.store, launched.rank, starting, digest, settings)
        link_address = choose_link_address(launched, transport, Meeting(job.store, ""), job.describe_host()[0])
        return Arrival(job.store, job.store, job.calls, link_address, job.close)
    if transport.survive and supervisor is not None:
        meeting = Meeting(supervisor.store, "")
    else:
        meeting = _meet_at_store(launched, transport, mpi_context)
    admit(meeting.store, launched.rank, starting, digest, settings)
    if supervisor is not None:
        link_address = choose_link_address(launched, transport, meeting, supervisor.describe_host()[0])
        return Arrival(meeting.store, supervisor.store, supervisor, link_address, lambda: None, meeting.keeper)
    link_address = choose_link_address(launched, transport, meeting)
    port = OwnPort(_choose_place(launched, transport, link_address), meeting.store)
    return Arrival(meeting.store, meeting.store, port, link_address, port.close, meeting.keeper)


def _meet_at_store(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None) -> Meeting:
    """Meet at torch's store on the first host; no call of it waits for a host that has fallen silent."""
    meeting = meet(launched, transport, mpi_context)
    if launched.one_machine:
        return meeting
    return meeting._replace(store=TimedStore(lambda: meeting.store, transport.connect_timeout_s))


def _choose_place(launched: LaunchedRank, transport: Transport, link_address: LinkAddress) -> Place:
    """Return where a rank listens beside the store: at MASTER_PORT, if that is free on its host."""
    loopback = LOOPBACK if launched.one_machine else ""
    known_as = link_address.address if launched.rank or launched.master is None else launched.master
    port = 0 if launched.one_machine else launched.port or 0
    place = Place.read(loopback, get_named_interface(transport), launched.local_rank, port, known_as)
    return replace(place, needs_port=False) if place.port == launched.port else place
