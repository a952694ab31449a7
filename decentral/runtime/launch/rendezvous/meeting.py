"""How the ranks of a job meet at torch's store on the first host; `endpoint_meeting.py` is for `survive`."""

import os
from datetime import timedelta
from functools import partial
from typing import NamedTuple

from torch.distributed import Store, TCPStore, rendezvous  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.launchers.detection import LaunchedRank, count_restarts
from decentral.runtime.launch.rendezvous.admission import enter_store, prepare_store
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.launch.rendezvous.stores import (
    StoreAddress,
    connect_to_store,
    host_store,
    locate_store,
    select_only_address,
)
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE
from decentral.runtime.transport.media.interfaces import (
    find_reachable,
    list_addresses,
    list_interface_addresses,
    list_outward_addresses,
)
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.store.operations import select_part
from decentral.runtime.transport.store.timed_store import call_within
from decentral.runtime.transport.tcp.addresses import LOOPBACK

_MAX_ADDRESSES = 16
MOST_CLIENTS = 16
"""Ranks for which rank 0 keeps the store itself; a `StoreKeeper` takes seconds to start."""
_PATIENCE_S = 5.0
"""Seconds after its own timeout that torch may take to give up."""


class Meeting(NamedTuple):
    """The store where the ranks meet, and the address at which this rank found it."""

    store: Store
    host: str
    keeper: StoreKeeper | None = None  # of the store, if this rank has started one


def meet(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None) -> Meeting:
    """Return the part of `open_meeting`'s store for this attempt; torchrun keeps the addresses of the last one."""
    meeting = open_meeting(launched, transport, mpi_context, is_apart=launched.size > MOST_CLIENTS)
    return meeting._replace(store=select_part(meeting.store, f"attempt/{count_restarts()}"))


def open_meeting(
    launched: LaunchedRank, transport: Transport, mpi_context: MPIContext | None, is_apart: bool = False
) -> Meeting:
    """Connect to the store of the job, which rank 0 or its launcher hosts, and return the job's part of it.

    Args:
        is_apart: whether rank 0 leaves the store to a process of its own.

    Raises:
        ConfigError: this process has another secret than rank 0.
        LostNeighborError: rank 0 did not come.
        MissingEnvironmentError: it cannot be reached.
    """
    try:
        if mpi_context is not None and launched.master is None:
            return _meet_by_mpi(launched, transport, mpi_context, is_apart)
        connect = partial(_meet_at_address, launched, transport, is_apart)
        store, keeper = call_within(transport.connect_timeout_s + _PATIENCE_S, connect)
        return Meeting(_enter(store, launched, transport, uses_launcher_store()), str(launched.master), keeper)
    except TimeoutError as error:
        raise MissingEnvironmentError(
            f"rank {launched.rank} reaches {launched.master}:{launched.port}, where another program than rank 0 "
            "answers; set MASTER_PORT to a free port"
        ) from error
    except (OSError, RuntimeError, ValueError) as error:
        if launched.rank == 0 and "EADDR" in str(error):
            raise MissingEnvironmentError(
                f"another program on this host uses port {launched.port}; set MASTER_PORT to a free port"
            ) from error
        raise MissingEnvironmentError(
            f"rank {launched.rank} cannot meet the others at {launched.master}:{launched.port} "
            f"({str(error).splitlines()[0][:120]}); check MASTER_ADDR, MASTER_PORT and that rank 0 runs"
        ) from error


def _enter(store: Store, launched: LaunchedRank, transport: Transport, is_public: bool = False) -> Store:
    if launched.rank == 0:
        return prepare_store(store)
    enter = partial(enter_store, store, f"node {launched.rank}", transport.connect_timeout_s, is_public)
    return call_within(transport.connect_timeout_s + _PATIENCE_S, enter)


def uses_launcher_store() -> bool:
    """Whether the launcher has a store at MASTER_PORT, as torchrun has."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == str(True)


def _meet_at_address(launched: LaunchedRank, transport: Transport, is_apart: bool) -> tuple[Store, StoreKeeper | None]:
    timeout_s = transport.connect_timeout_s
    url = launched.rendezvous_url
    if uses_launcher_store():
        store, _, _ = next(rendezvous(url, launched.rank, launched.size, timeout=timedelta(seconds=timeout_s)))
        return store, None
    # With a named interface, rank 0 may call its host localhost although the others are elsewhere.
    is_alone = launched.local_size == launched.size or (
        launched.one_machine and not list_interface_addresses(get_named_interface(transport))
    )
    address = locate_store(str(launched.master), is_alone)
    port = launched.port or 0
    if launched.rank != 0:
        return connect_to_store(address.host, port, timeout_s, launched.size), None
    store, keeper = _start_store(address, timeout_s, port, is_apart)
    prepare_store(store)  # at once; the next client waits for all ranks
    return store if keeper else host_store(address, timeout_s, store.port, launched.size), keeper


def _start_store(
    address: StoreAddress, timeout_s: float, port: int, is_apart: bool
) -> tuple[TCPStore, StoreKeeper | None]:
    if keeper := StoreKeeper.start(address.listening, port) if is_apart else None:
        return connect_to_store(address.listening or address.host, keeper.port, timeout_s), keeper
    return host_store(address, timeout_s, port), None


def _meet_by_mpi(launched: LaunchedRank, transport: Transport, mpi_context: MPIContext, is_apart: bool) -> Meeting:
    """Meet at a free port of rank 0, whose addresses MPI broadcasts."""
    hosts = _list_meeting_addresses(launched, transport)
    timeout_s = transport.connect_timeout_s
    if launched.rank == 0:
        only = select_only_address(hosts)
        hosts = [only] if only else hosts[:_MAX_ADDRESSES]
        store, keeper = _start_store(StoreAddress(hosts[0], only), timeout_s, 0, is_apart)
        meeting = Meeting(prepare_store(store), hosts[0], keeper)
        mpi_context.broadcast_text(" ".join([str(store.port), *hosts]))
        return meeting
    port, *hosts = mpi_context.broadcast_text("").split()
    host = find_reachable(hosts, int(port), timeout_s)
    return Meeting(_enter(connect_to_store(host, int(port), timeout_s), launched, transport), host)


def get_named_interface(transport: Transport) -> str:
    """Return the interface that the user has named, or ""."""
    return transport.interface or os.environ.get(INTERFACE_VARIABLE, "").split(",")[0]


def _list_meeting_addresses(launched: LaunchedRank, transport: Transport) -> list[str]:
    """Return the addresses of this host at which the other ranks may reach it."""
    if launched.one_machine:
        return [LOOPBACK]
    found = list_outward_addresses()
    chosen = [address for name, address in found if transport.interface in (None, name)]
    if not chosen:
        raise MissingEnvironmentError(
            f"this host has no address that others reach on {transport.interface or 'any interface'}; "
            f"{describe_interfaces()}, or set MASTER_ADDR and MASTER_PORT"
        )
    return chosen


def describe_interfaces() -> str:
    """Return the advice to name an interface, with those of this host."""
    found = ", ".join(f"{name} ({address})" for name, address in list_addresses()) or "none with an address"
    return f"set transport.interface to one of this host's interfaces: {found}"
