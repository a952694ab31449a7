"""The store of a job that survives failures. The supervisor of node 0 keeps it, so that it outlives every rank."""

import os
from dataclasses import dataclass, replace
from time import monotonic, sleep

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.detection import LaunchedRank
from decentral.runtime.launch.meeting import choose_store_host, open_meeting, select_attempt
from decentral.runtime.launch.stores import LOOPBACK, find_running_store, host_store, locate_store
from decentral.runtime.launch.transport_choice import init_mpi

_ADDRESS_KEY = "decentral/job store"
_RETRY_S = 0.2


@dataclass(frozen=True)
class JobStore:
    """A connection to the store, and its address as all hosts of the job know it."""

    store: Store
    host: str
    port: int
    is_kept_here: bool = False
    follows_another: bool = False  # whether the launcher has started all ranks before
    launcher_store: Store | None = None  # where a rank that is started again finds the address; lives with this

    @classmethod
    def keep(cls, host: str, timeout_s: float) -> "JobStore":
        """Start the store in this process."""
        store = host_store(locate_store(host, host == LOOPBACK), timeout_s)
        return cls(select_attempt(store, 0), host, store.port, is_kept_here=True)

    @classmethod
    def find(cls, host: str, port: int, timeout_s: float) -> "JobStore | None":
        """Connect to the store; return None if it does not run."""
        store = find_running_store(locate_store(host, host == LOOPBACK).host, port, timeout_s)
        return None if store is None else cls(select_attempt(store, 0), host, port)

    def build_environment(self, rank: int, size: int) -> dict[str, str]:
        """Return the variables that give a rank its number and this store; they prevail over any launcher's."""
        return {
            "RANK": str(rank),
            "WORLD_SIZE": str(size),
            "MASTER_ADDR": locate_store(self.host, self.host == LOOPBACK).host,
            "MASTER_PORT": str(self.port),
            "TORCHELASTIC_RUN_ID": f"decentral-{os.getpid()}",
            "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_USE_AGENT_STORE": str(True),
        }


def meet_supervisors(launched: LaunchedRank, transport: Transport) -> JobStore:
    """Return the job's store to each process that a launcher has started.

    It is a new one: torchrun keeps its own when it starts all ranks again, with all that they had agreed on.

    Raises:
        MissingEnvironmentError: it cannot be reached.
    """
    mpi_context, timeout_s = init_mpi(launched, transport), transport.connect_timeout_s
    meeting = open_meeting(launched, transport, mpi_context)
    if mpi_context is not None:
        mpi_context.finalize()  # while all live: it waits for every rank
    named = choose_store_host(transport, launched.one_machine)
    if launched.rank == 0:
        kept, follows = JobStore.keep(named or meeting.host, timeout_s), meeting.store.check([_ADDRESS_KEY])
        meeting.store.set(_ADDRESS_KEY, f"{kept.port} {named}")
        return replace(kept, follows_another=follows, launcher_store=meeting.store)
    deadline = monotonic() + timeout_s
    while monotonic() < deadline:  # the address may still be that of the attempt before
        try:
            port, _, host = meeting.store.get(_ADDRESS_KEY).decode().partition(" ")
        except RuntimeError:
            break
        if (found := JobStore.find(host or meeting.host, int(port), timeout_s)) is not None:
            return found
        sleep(_RETRY_S)
    raise MissingEnvironmentError(
        f"rank {launched.rank} finds no store of the job on {meeting.host}; check that rank 0 runs, and that no "
        "firewall is between the hosts"
    )
