"""How the ranks of a job meet at torch's store on the first host.

Rank 0 or its launcher hosts the store. The other ranks find it by MASTER_ADDR and MASTER_PORT, or by an address that
MPI broadcasts. Jobs with `survive` must not depend on one host, and use `endpoint_rendezvous.py`.
"""

import os
from datetime import timedelta
from functools import partial
from typing import NamedTuple

from torch.distributed import Store, TCPStore, rendezvous  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import MissingEnvironmentError
from decentral.patches.error_texts import is_port_in_use
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous.admission import enter_store, explain_rejection, prepare_store
from decentral.runtime.launch.rendezvous.attempts import enter_attempt
from decentral.runtime.launch.rendezvous.job_secret import require_secret
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.stores import (
    StoreAddress,
    connect_to_store,
    host_store,
    locate_store,
    select_only_address,
    start_keeper,
)
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE
from decentral.runtime.transport.media.interfaces import (
    find_reachable,
    list_addresses,
    list_interface_addresses,
    list_outward_addresses,
)
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.secret import read_secret
from decentral.runtime.transport.store.timed_store import call_within
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.listener import WrongSecretError

_MAX_ADDRESSES = 16
MAX_RANKS_WITHOUT_KEEPER = 16
"""Up to this number of ranks, rank 0 hosts the store itself, since a `StoreKeeper` takes seconds to start."""
_GRACE_S = 5.0
"""Seconds that a call of torch may overrun its timeout before it is abandoned."""


class Rendezvous(NamedTuple):
    """The store where the ranks meet, and the address at which this rank found it."""

    store: Store
    host: str
    keeper: StoreKeeper | None = None  # the process that hosts the store, if this rank has started one
    follows_another: bool = False  # at rank 0, whether the launcher has run an earlier attempt with this store


def meet(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None) -> Rendezvous:
    """Connect to the job's store, and return the part of it that belongs to this attempt.

    torchrun keeps its store when it restarts the ranks, and the addresses of the previous attempt must not be read.
    Nor must a stranger pass off values of an earlier job, which on one machine has the same secret by default.
    """
    rendezvous = open_rendezvous(launched, transport, mpi_context, use_keeper=launched.size > MAX_RANKS_WITHOUT_KEEPER)
    if not uses_launcher_store() and read_secret() is not None:
        return rendezvous
    attempt = enter_attempt(rendezvous.store, launched.rank, launched.size, transport.connect_timeout_s)
    return rendezvous._replace(store=attempt.store, follows_another=attempt.follows_another and uses_launcher_store())


def open_rendezvous(
    launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None, use_keeper: bool = False
) -> Rendezvous:
    """Connect to the store of the job, which rank 0 or its launcher hosts, and return the job's part of it.

    Args:
        use_keeper: whether rank 0 leaves the store to a separate process, a `StoreKeeper`.

    Raises:
        ConfigError: this process has another secret than rank 0.
        LostNeighborError: rank 0 did not come.
        MissingEnvironmentError: the store cannot be reached, or its port is taken.
    """
    try:
        if mpi_context is not None and launched.master is None:
            return _meet_by_mpi(launched, transport, mpi_context, use_keeper)
        connect = partial(_meet_at_address, launched, transport, use_keeper)
        store, keeper = call_within(transport.connect_timeout_s + _GRACE_S, connect)
        job_store = _enter(store, launched, transport, is_public=uses_launcher_store())
        return Rendezvous(job_store, str(launched.master), keeper)
    except WrongSecretError as error:
        raise explain_rejection(f"node {launched.rank}", str(error)) from error
    except TimeoutError as error:
        raise MissingEnvironmentError(
            f"rank {launched.rank} reaches {launched.master}:{launched.port}, but a program other than rank 0 answers "
            "there; set MASTER_PORT to a free port"
        ) from error
    except (OSError, RuntimeError, ValueError) as error:
        if launched.rank == 0 and is_port_in_use(error):
            raise MissingEnvironmentError(
                f"another program on this host uses port {launched.port}; set MASTER_PORT to a free port"
            ) from error
        raise MissingEnvironmentError(
            f"rank {launched.rank} cannot reach the rendezvous at {launched.master}:{launched.port} "
            f"({str(error).splitlines()[0][:120]}); check MASTER_ADDR, MASTER_PORT and that rank 0 is running"
        ) from error


def _enter(store: Store, launched: LaunchedRank, transport: Transport, is_public: bool = False) -> Store:
    """Return the job's part of a store: rank 0 prepares it, and the other ranks enter it with the job's secret."""
    if launched.rank == 0:
        return prepare_store(store, launched.one_machine)
    who = f"node {launched.rank}"
    enter = partial(enter_store, store, who, transport.connect_timeout_s, is_public, launched.one_machine)
    return call_within(transport.connect_timeout_s + _GRACE_S, enter)


def uses_launcher_store() -> bool:
    """Whether the launcher has a store at MASTER_PORT, as torchrun has."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == str(True)


def find_shared_port(launched: LaunchedRank, transport: Transport) -> int | None:
    """Return MASTER_PORT if rank 0's own process hosts the store there, and its gate may ask ranks for the secret.

    torch would reuse that store for a script's process group, whose clients cannot prove the secret.
    """
    if transport.survive or uses_launcher_store() or launched.size > MAX_RANKS_WITHOUT_KEEPER:
        return None
    return launched.port if launched.master is not None and read_secret() is not None else None


def check_secret(launched: LaunchedRank, transport: Transport) -> None:
    """Raise ConfigError if the secret is too short, or is missing although other hosts are to reach a port of ours.

    Call this before MPI is initialized. After that, a rank that exits waits for the others, which may have the secret.
    """
    read_secret()
    if transport.survive or transport.name == "tcp" or not uses_launcher_store():
        require_secret(launched.one_machine)


def _meet_at_address(
    launched: LaunchedRank, transport: Transport, use_keeper: bool
) -> tuple[Store, StoreKeeper | None]:
    """Connect to the store at MASTER_ADDR and MASTER_PORT. Rank 0 starts it, unless the launcher has done so."""
    timeout_s = transport.connect_timeout_s
    url = launched.rendezvous_url
    if uses_launcher_store():
        store, _, _ = next(rendezvous(url, launched.rank, launched.size, timeout=timedelta(seconds=timeout_s)))
        return store, None
    # With a named interface, rank 0 may call its host localhost although the others are elsewhere.
    is_only_host = launched.local_size == launched.size or (
        launched.one_machine and not list_interface_addresses(get_named_interface(transport))
    )
    address = locate_store(str(launched.master), is_only_host)
    port = launched.port or 0
    if launched.rank != 0:
        return connect_to_store(address.host, port, timeout_s, launched.size), None
    store, keeper = _start_store(address, timeout_s, port, use_keeper)
    prepare_store(store, launched.one_machine)  # at once, since the call below waits for all ranks
    if keeper:
        return store, keeper
    return host_store(address, timeout_s, store.port, launched.size), None


def _start_store(
    address: StoreAddress, timeout_s: float, port: int, use_keeper: bool
) -> tuple[TCPStore, StoreKeeper | None]:
    """Start the store in a keeper's process if asked and if the port is free, and otherwise in this process."""
    keeper = start_keeper(address, port) if use_keeper else None
    if keeper:
        return connect_to_store(address.direct, keeper.port, timeout_s), keeper
    return host_store(address, timeout_s, port), None


def _meet_by_mpi(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext, use_keeper: bool) -> Rendezvous:
    """Meet at a free port of rank 0, whose addresses MPI broadcasts."""
    hosts = _list_rendezvous_addresses(launched, transport)
    timeout_s = transport.connect_timeout_s
    if launched.rank == 0:
        only_address = select_only_address(hosts)
        hosts = [only_address] if only_address else hosts[:_MAX_ADDRESSES]
        store, keeper = _start_store(StoreAddress(hosts[0], only_address), timeout_s, 0, use_keeper)
        rendezvous = Rendezvous(prepare_store(store, launched.one_machine), hosts[0], keeper)
        mpi_context.broadcast_text(" ".join([str(store.port), *hosts]))
        return rendezvous
    port, *hosts = mpi_context.broadcast_text("").split()
    host = find_reachable(hosts, int(port), timeout_s)
    return Rendezvous(_enter(connect_to_store(host, int(port), timeout_s), launched, transport), host)


def get_named_interface(transport: Transport) -> str:
    """Return the network interface that the user has named, in the settings or in gloo's variable; "" if none."""
    return transport.interface or os.environ.get(INTERFACE_VARIABLE, "").split(",")[0]


def _list_rendezvous_addresses(launched: LaunchedRank, transport: Transport) -> list[str]:
    """Return the addresses of this host at which the other ranks may reach it."""
    if launched.one_machine:
        return [LOOPBACK]
    outward_addresses = list_outward_addresses()
    chosen = [address for name, address in outward_addresses if transport.interface in (None, name)]
    if not chosen:
        raise MissingEnvironmentError(
            f"this host has no address that other hosts can reach on {transport.interface or 'any interface'}; "
            f"{describe_interfaces()}, or set MASTER_ADDR and MASTER_PORT"
        )
    return chosen


def describe_interfaces() -> str:
    """Return advice for an error message: to set `transport.interface`, with a list of this host's interfaces."""
    interfaces = ", ".join(f"{name} ({address})" for name, address in list_addresses()) or "none with an address"
    return f"set transport.interface to one of this host's interfaces: {interfaces}"
