"""The stores of a job that survives failures. Each supervisor keeps one, which outlives its ranks.

All meet in that of node 0. The others are copies of it, in which a host's own ranks are called, and a node that comes
back can learn all about the job. No host needs another one's store after the start.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import HashStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.launch.groups.transport_choice import init_mpi
from decentral.runtime.launch.launchers.detection import BY_HAND, LaunchedRank
from decentral.runtime.launch.rendezvous.admission import enter_store, is_prepared, prepare_store
from decentral.runtime.launch.rendezvous.meeting import choose_store_host, open_meeting, select_attempt
from decentral.runtime.launch.rendezvous.stores import (
    ANSWER_S,
    LOOPBACK,
    find_running_store,
    host_store,
    is_port_free,
    locate_store,
)
from decentral.runtime.transport.media.interfaces import find_route
from decentral.runtime.transport.store.timed_store import CopiedStore, TimedStore, call_within

_ADDRESS_KEY = "decentral/job store"
_OWN_VARIABLE, _ORIGINAL_VARIABLE = "DECENTRAL_OWN_STORE", "DECENTRAL_ORIGINAL_STORE"
_RETRY_S = 0.2


@dataclass(frozen=True)
class JobStore:
    """A connection to the store, and its address as all hosts of the job know it."""

    store: Store
    host: str
    port: int
    server: Store | None = None  # the whole store, if this process keeps it
    follows_another: bool = False  # whether the launcher has started all ranks before
    launcher_store: Store | None = None  # where a rank that is started again finds the address; lives with this
    copy: "JobStore | None" = None  # which `store` writes to, and falls back on

    @property
    def is_kept_here(self) -> bool:
        """Whether the store runs in this process."""
        return self.server is not None

    @property
    def own(self) -> "JobStore":
        """The store that this supervisor keeps."""
        return self.copy or self

    @property
    def address(self) -> str:
        """Host and port, for `find_job_store`."""
        return f"{self.host} {self.port}"

    @classmethod
    def keep(cls, host: str, timeout_s: float, port: int = 0) -> "JobStore":
        """Start the store in this process; a supervisor may take it for the launcher's, and find it there."""
        store = prepare_store(server := host_store(locate_store(host, host == LOOPBACK), timeout_s, port))
        store.set(_ADDRESS_KEY, f"{server.port} ")
        return cls(select_attempt(store, 0), host, server.port, server)

    @classmethod
    def find(cls, host: str, port: int, timeout_s: float) -> "JobStore | None":
        """Connect to the store; return None if it does not run, and raise ConfigError if it has another secret."""
        store = _enter_running_store(locate_store(host, host == LOOPBACK).host, port, timeout_s)
        return None if store is None else cls(select_attempt(store, 0), host, port)

    def keep_copy(self, transport: Transport, port: int = 0) -> "JobStore":
        """Return this store of another supervisor with a copy in this process, at a port if that is free."""
        route, original, timeout_s = find_route(self.host), self.store, transport.connect_timeout_s
        is_local = route is None or route.is_local
        named = "" if self.host == LOOPBACK else choose_store_host(transport, False, self.host)
        host = named or (self.host if route is None or is_local else route.own)
        copy = JobStore.keep(host, timeout_s, port if not is_local and is_port_free(host, port) else 0)
        return replace(self, store=CopiedStore(lambda: original, timeout_s, copy.store), copy=copy)

    def build_environment(self, rank: int, size: int, returns: bool = False) -> dict[str, str]:
        """Return the variables that give a rank its number and its stores; they prevail over any launcher's."""
        meeting = self.own if returns else self
        return {
            "RANK": str(rank),
            "WORLD_SIZE": str(size),
            "MASTER_ADDR": locate_store(meeting.host, meeting.host == LOOPBACK).host,
            "MASTER_PORT": str(meeting.port),
            _OWN_VARIABLE: self.own.address,
            _ORIGINAL_VARIABLE: self.address if self.copy else "",
            "TORCHELASTIC_RUN_ID": f"decentral-{os.getpid()}",
            "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_USE_AGENT_STORE": str(True),
        }


class RankStores(NamedTuple):
    """The stores of one rank."""

    job: Store
    own: Store  # in which neighbors call it
    address: str  # of that one, if it is a supervisor's

    def find(self, address: str) -> Store:
        """Return the store of a rank that has this address; raises RuntimeError if it does not run."""
        return self.own if address in ("", self.address) else find_job_store(address)


def find_job_store(address: str, timeout_s: float = ANSWER_S) -> Store:
    """Connect to a supervisor's store; raises RuntimeError if it does not run."""
    host, port = address.split()
    with suppress(ConfigError):  # another job has the port now
        if (found := JobStore.find(host, int(port), timeout_s)) is not None:
            return found.store
    raise RuntimeError(f"no store of the job answers at {host}:{port}")


def _enter_running_store(host: str, port: int, timeout_s: float) -> Store | None:
    store = find_running_store(host, port, timeout_s)
    with suppress(RuntimeError, TimeoutError):  # it may end meanwhile
        if store is not None:
            return call_within(ANSWER_S, lambda: enter_store(store, "this process", 0) if is_prepared(store) else None)
    return None


def open_rank_stores(met: Store, transport: Transport, one_machine: bool) -> RankStores:
    """Return the stores that the variables of this rank name; no call waits for a host that has fallen silent.

    Args:
        met: the store to which the rank's variables have led.
    """
    timeout_s, address = transport.connect_timeout_s, os.environ.get(_OWN_VARIABLE, "")
    if not transport.survive:
        return RankStores(met if one_machine else TimedStore(lambda: met, timeout_s), met, "")
    if not address:
        return RankStores(CopiedStore(lambda: met, timeout_s, HashStore()), met, "")
    if not (original := os.environ.get(_ORIGINAL_VARIABLE)):
        return RankStores(met, met, address)
    own = find_job_store(address, timeout_s)
    return RankStores(CopiedStore(partial(find_job_store, original, timeout_s), timeout_s, own), own, address)


def meet_supervisors(launched: LaunchedRank, transport: Transport) -> JobStore:
    """Return the job's store to each process that a launcher has started.

    It is a new one: torchrun keeps its own when it starts all ranks again, with all that they had agreed on.

    Raises:
        MissingEnvironmentError: it cannot be reached.
    """
    mpi_context, timeout_s = init_mpi(launched, transport), transport.connect_timeout_s
    # Started by hand, each host answers at MASTER_PORT, so that any of them can be the MASTER_ADDR of one that returns.
    own_port = launched.port or 0 if launched.launcher == BY_HAND.launcher else 0
    if launched.rank == 0 and own_port and (running := _find_running_job(str(launched.master), own_port, timeout_s)):
        return running.keep_copy(transport, own_port)
    meeting = open_meeting(launched, transport, mpi_context)
    if mpi_context is not None:
        mpi_context.finalize()  # while all live: it waits for every rank
    named = choose_store_host(transport, launched.one_machine, meeting.host)
    if launched.rank == 0:
        kept, follows = JobStore.keep(named or meeting.host, timeout_s), meeting.store.check([_ADDRESS_KEY])
        meeting.store.set(_ADDRESS_KEY, f"{kept.port} {named}")
        return replace(kept, follows_another=follows, launcher_store=meeting.store)
    deadline, store = monotonic() + timeout_s, TimedStore(lambda: meeting.store, timeout_s)
    while monotonic() < deadline:  # the address may still be that of the attempt before
        try:
            port, _, host = store.get(_ADDRESS_KEY).decode().partition(" ")
        except RuntimeError:
            break
        if (found := JobStore.find(host or meeting.host, int(port), timeout_s)) is not None:
            return found.keep_copy(transport, own_port)
        sleep(_RETRY_S)
    raise MissingEnvironmentError(
        f"rank {launched.rank} finds no store of the job on {meeting.host}; check that rank 0 runs, and that no "
        "firewall is between the hosts"
    )


def _find_running_job(host: str, port: int, timeout_s: float) -> JobStore | None:
    """Return the store of another host's supervisor, if one answers at an address."""
    route = find_route(host)
    store = _enter_running_store(host, port, timeout_s) if route and not route.is_local else None
    with suppress(RuntimeError):
        if store is not None and store.check([_ADDRESS_KEY]):
            found_port, _, named = store.get(_ADDRESS_KEY).decode().partition(" ")
            return JobStore.find(named or host, int(found_port), timeout_s)
    return None
