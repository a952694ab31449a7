"""How the ranks of a job with `survive` find the endpoint of rank 0, and join the job through it.

An endpoint is the port with which a process takes part in the job. That process is a rank's supervisor, or the rank
itself if it has none; "rank" stands for either here.

Normally rank 0 listens at MASTER_PORT, and each host needs only that one port. It is an error if another program has
that port on the host MASTER_ADDR. If torchrun or the script's own process group keeps a store at MASTER_PORT, rank 0
listens elsewhere, and tells the others its address through that store. Without a master address, MPI carries it.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from time import monotonic, sleep

from decentral.config import Transport
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.launch.groups.transport_choice import init_mpi
from decentral.runtime.launch.launchers.detection import BY_HAND, LaunchedRank
from decentral.runtime.launch.rendezvous.job_secret import require_secret
from decentral.runtime.launch.rendezvous.store_rendezvous import (
    get_named_interface,
    open_rendezvous,
    uses_launcher_store,
)
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.media.interfaces import find_route
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, PORT_VARIABLE, Address, Place, is_loopback
from decentral.runtime.transport.tcp.calls import Contact

_RETRY_S = 0.2
_RENDEZVOUS_NUMBERS = count()  # gives each rendezvous of this process its own key in the store


def meet_endpoints(
    launched: LaunchedRank, transport: Transport, has_own_store: bool = False, memory: HostMemory | None = None
) -> JobStore:
    """Open this process's endpoint, meet the other ranks, and return its replica of the job's store.

    Args:
        has_own_store: whether the script has taken MASTER_PORT for a process group.
        memory: has the job in which this host has last taken part, which is looked for first.

    Raises:
        ConfigError: the secret is missing or not the job's, or the variables about ports contradict each other.
        MissingEnvironmentError: rank 0 cannot be reached.
    """
    require_secret(launched.one_machine)
    is_direct = launched.master is not None and not has_own_store and not uses_launcher_store()
    place = _choose_place(launched, transport, is_direct)
    if (job := JobStore.rejoin(place, transport.connect_timeout_s, memory)) is not None:
        return job
    job = JobStore(place, transport.connect_timeout_s, memory)
    try:
        if is_direct:
            _meet_at_master(job, launched, transport)
        elif launched.master is None:
            _meet_by_mpi(job, launched, transport)
        else:
            _meet_by_store(job, launched, transport)
    except BaseException:
        job.close()
        raise
    return job


def _choose_place(launched: LaunchedRank, transport: Transport, is_direct: bool) -> Place:
    """Return where this process's endpoint listens.

    Args:
        is_direct: whether the ranks meet at rank 0's endpoint on MASTER_PORT, with no store or MPI in between.
    """
    master = launched.master or ""
    interface = get_named_interface(transport)
    known_as = master if launched.rank == 0 else ""
    if not is_direct:
        return Place.read(LOOPBACK if launched.one_machine else "", interface, launched.local_rank, known_as=known_as)
    loopback = ""
    if is_loopback(master):
        loopback = LOOPBACK if master == "localhost" else master
    is_master_host = _is_this_host(master)
    # Each host answers at MASTER_PORT if it can, so that a rank that rejoins can name any host as MASTER_ADDR.
    is_first_on_other_host = not is_master_host and not launched.local_rank
    port = 0
    if launched.rank == 0 or is_first_on_other_host:
        port = launched.port or 0
    place = Place.read(loopback, interface, launched.local_rank, port)
    if launched.rank > 0 or not is_master_host:
        return place
    if place.port != launched.port:
        raise ConfigError(
            f"found {PORT_VARIABLE}={place.port} and MASTER_PORT={launched.port} on the first host, which listens on "
            "one port; set both to the same value"
        )
    return replace(place, needs_port=True)


def _is_this_host(host: str) -> bool:
    route = find_route(host)
    return route is not None and route.is_local


def _meet_at_master(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    """Join the endpoint at MASTER_ADDR and MASTER_PORT, or as rank 0 begin the job there."""
    first = Contact("", [Address(str(launched.master), launched.port or 0)], "")
    if launched.rank > 0:
        _join(job, launched, transport, lambda: first)
        return
    if launched.launcher == BY_HAND.launcher and not _is_this_host(first.addresses[0].host):
        # Either node 0 rejoins a running job through another host, or a router forwards that address to this
        # host. In the second case nobody answers, and the job begins here.
        try:
            job.join(first.addresses, "node 0")
        except ConnectionError:
            pass
        else:
            return
    job.begin()


def _meet_by_mpi(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    """Let MPI broadcast the address of rank 0's endpoint, and join that endpoint."""
    mpi_context = init_mpi(launched, transport)
    assert mpi_context is not None
    text = mpi_context.broadcast_text(_begin(job) if launched.rank == 0 else "")
    mpi_context.finalize()  # now, while all ranks are alive, since it waits for every rank
    if launched.rank > 0:
        _join(job, launched, transport, partial(Contact.from_text, text))


def _meet_by_store(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    """Pass the address of rank 0's endpoint through the store at MASTER_PORT, and join that endpoint.

    torchrun keeps its store when it restarts all ranks. The address in the store may thus be that of the previous
    attempt, so it is read again for each try.
    """
    rendezvous = open_rendezvous(launched, transport, None)
    key = f"decentral/first endpoint/{next(_RENDEZVOUS_NUMBERS)}"
    if launched.rank == 0:
        job.follows_another = rendezvous.store.check([key])
        rendezvous.store.set(key, _begin(job))
        return
    store = TimedStore(lambda: rendezvous.store, transport.connect_timeout_s)
    try:
        _join(job, launched, transport, lambda: Contact.from_text(store.get(key)))
    except RuntimeError as error:
        raise MissingEnvironmentError(
            f"rank {launched.rank} got no address from rank 0 at {launched.master}:{launched.port}; check that rank 0 "
            "is running"
        ) from error


def _begin(job: JobStore) -> str:
    """Begin the job at this endpoint, and return the endpoint's `Contact` as text, for the other ranks."""
    job.begin()
    return Contact(job.endpoint.id, job.endpoint.list_addresses(), "").to_text()


def _join(job: JobStore, launched: LaunchedRank, transport: Transport, find_first: Callable[[], Contact]) -> None:
    """Dial rank 0's endpoint until it answers or the time is up. `find_first` returns its contact for each try.

    A contact made from MASTER_ADDR and MASTER_PORT has no endpoint id, so any endpoint of the job may answer there.
    """
    deadline = monotonic() + transport.connect_timeout_s
    while True:
        first = find_first()
        try:
            job.join(first.addresses, f"node {launched.rank}", first.endpoint)
        except ConnectionError as error:
            if monotonic() < deadline and not (job.memory and job.memory.has_to_move):
                sleep(_RETRY_S)
                continue
            remedy = (
                f"choose a fixed port with {PORT_VARIABLE}" if first.endpoint else "check MASTER_ADDR and MASTER_PORT"
            )
            raise MissingEnvironmentError(
                f"rank {launched.rank} cannot reach the rendezvous at {error}; check that rank 0 is running and that "
                f"no firewall blocks that port, and {remedy}"
            ) from error
        return
