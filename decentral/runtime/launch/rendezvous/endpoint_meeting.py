"""How the processes that a launcher starts for a job with `survive` find the endpoint of the first.

If MASTER_PORT is free, the first listens there, and each host needs only that one port. Otherwise torchrun, MPI or the
script's own store tells the others where it listens.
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
from decentral.runtime.launch.rendezvous.meeting import get_named_interface, open_meeting, uses_launcher_store
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.media.interfaces import find_route
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, PORT_VARIABLE, Address, Place, is_loopback
from decentral.runtime.transport.tcp.calls import Contact

_RETRY_S = 0.2
_MEETINGS = count()  # of this process


def meet_endpoints(launched: LaunchedRank, transport: Transport, has_own_store: bool = False) -> JobStore:
    """Return this process's part in the job.

    Args:
        has_own_store: whether the script has taken MASTER_PORT for a process group.

    Raises:
        ConfigError: the job has another secret, or the variables about ports contradict each other.
        MissingEnvironmentError: the first process cannot be reached.
    """
    is_direct = launched.master is not None and not has_own_store and not uses_launcher_store()
    job = JobStore(_choose_place(launched, transport, is_direct), transport.connect_timeout_s)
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
    master = launched.master or ""
    interface = get_named_interface(transport)
    known_as = master if launched.rank == 0 else ""
    if not is_direct:
        return Place.read(LOOPBACK if launched.one_machine else "", interface, launched.local_rank, known_as=known_as)
    loopback = (LOOPBACK if master == "localhost" else master) if is_loopback(master) else ""
    is_here = _is_this_host(master)
    # Each host answers at MASTER_PORT if it can, so that any of them can be the MASTER_ADDR of one that returns.
    takes_port = launched.rank == 0 or not (is_here or launched.local_rank)
    place = Place.read(loopback, interface, launched.local_rank, (launched.port or 0) * takes_port)
    if launched.rank > 0 or not is_here:
        return place
    if place.port != launched.port:
        raise ConfigError(
            f"found {PORT_VARIABLE}={place.port} and MASTER_PORT={launched.port} on the first host, which has one "
            "port; give both the same"
        )
    return replace(place, needs_port=True)


def _is_this_host(host: str) -> bool:
    route = find_route(host)
    return route is not None and route.is_local


def _meet_at_master(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    first = Contact("", [Address(str(launched.master), launched.port or 0)], "")
    if launched.rank > 0:
        _join(job, launched, transport, lambda: first)
        return
    if launched.launcher == BY_HAND.launcher and not _is_this_host(first.addresses[0].host):
        try:  # node 0 comes back through another host; or a router leads that address here
            job.join(first.addresses, "node 0")
        except ConnectionError:
            pass
        else:
            return
    job.begin()


def _meet_by_mpi(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    mpi_context = init_mpi(launched, transport)
    assert mpi_context is not None
    text = mpi_context.broadcast_text(_begin(job) if launched.rank == 0 else "")
    mpi_context.finalize()  # while all live: it waits for every rank
    if launched.rank > 0:
        _join(job, launched, transport, partial(Contact.from_text, text))


def _meet_by_store(job: JobStore, launched: LaunchedRank, transport: Transport) -> None:
    """torchrun keeps its store when it starts all ranks again; so the address in it may be of the attempt before."""
    meeting = open_meeting(launched, transport, None)
    key = f"decentral/first endpoint/{next(_MEETINGS)}"
    if launched.rank == 0:
        job.follows_another = meeting.store.check([key])
        meeting.store.set(key, _begin(job))
        return
    store = TimedStore(lambda: meeting.store, transport.connect_timeout_s)
    try:
        _join(job, launched, transport, lambda: Contact.from_text(store.get(key)))
    except RuntimeError as error:
        raise MissingEnvironmentError(
            f"rank {launched.rank} got no address from rank 0 at {launched.master}:{launched.port}; check that it runs"
        ) from error


def _begin(job: JobStore) -> str:
    """Begin the job, and return the text by which the others find it."""
    job.begin()
    return Contact(job.endpoint.id, job.endpoint.list_addresses(), "").to_text()


def _join(job: JobStore, launched: LaunchedRank, transport: Transport, find_first: Callable[[], Contact]) -> None:
    """Dial the first endpoint until it answers."""
    deadline = monotonic() + transport.connect_timeout_s
    while True:
        first = find_first()
        try:
            job.join(first.addresses, f"node {launched.rank}", first.endpoint)
        except ConnectionError as error:
            if monotonic() < deadline:
                sleep(_RETRY_S)
                continue
            remedy = f"fix it by {PORT_VARIABLE}" if first.endpoint else "check MASTER_ADDR and MASTER_PORT"
            raise MissingEnvironmentError(
                f"rank {launched.rank} cannot meet the others at {error}; check that rank 0 runs, that no firewall "
                f"closes that port, and {remedy}"
            ) from error
        return
