"""Lets a new supervisor, which has no rank yet, find a running job and claim a failed or vacant node in it.

`supervise.py` uses these functions for `decentral join` and `decentral supervise --join`.
"""

from collections.abc import Callable, Sequence
from time import monotonic, sleep

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.tcp.addresses import Address

_LOOK_S = 0.25


def find_job(text: str, interface: str, timeout_s: float, memory: HostMemory | None = None) -> JobStore:
    """Join the job of which a member listens at `HOST:PORT`.

    Raises:
        ConfigError: this process does not have the job's secret, or no job answers there.
    """
    address = Address.parse(text)
    if address is None or not address.port:
        raise ConfigError(f"found {text!r} as the address of a job; required: HOST:PORT of any of its hosts")
    try:
        return JobStore.find(address, interface, timeout_s, memory)
    except ConnectionError as error:
        raise ConfigError(f"found no job at {error}; give the address and port of a host that runs it") from error


def wait_for_start(job: JobStore, starting: Sequence[int], timeout_s: float, name: str) -> bool:
    """Wait until the ranks that start a job are linked; return False if the job is over.

    Args:
        starting: the ranks that start the job.
        name: words that identify the job in the error, such as `at HOST:PORT`.

    Raises:
        LostNeighborError: the ranks are not linked within `timeout_s`.
    """
    ending = job.open_ending()
    deadline = monotonic() + timeout_s
    while not (ending.read_finished_host() or ending.read_cause() or (job.memory and job.memory.has_to_move)):
        if all(job.was_linked(rank) for rank in starting):
            return True
        if monotonic() > deadline:
            raise LostNeighborError(f"the job {name} did not start training within {timeout_s:g} s; join it later")
        sleep(_LOOK_S)
    return False


def claim_missing(
    supervisor: Supervisor,
    job: JobStore,
    places: int,
    node: int | None,
    local_rank: Callable[[int], int | None],
    preferred: int | None = None,
) -> int:
    """Claim all ranks of a failed or vacant node, and return the node. Nodes that nobody has run yet come first.

    Args:
        places: the number of ranks that the job has room for.
        node: the node to claim; None for any.
        local_rank: returns a rank's number on this host, or None if that is not known.
        preferred: the first rank of a node to claim if it has no supervisor, even if its death is not known yet.

    Raises:
        ConfigError: no such node is free.
    """
    liveness = Liveness(job.store)
    ranks_per_node = job.ranks_per_node
    first_ranks = [rank for rank in range(0, places, ranks_per_node) if node in (None, rank // ranks_per_node)]
    first_rank = supervisor.claim([rank for rank in first_ranks if rank == preferred], local_rank)
    if first_rank is None:
        missing = [rank for rank in first_ranks if liveness.is_dead(rank)]
        first_rank = supervisor.claim(sorted(missing, key=supervisor.was_claimed), local_rank)
    if first_rank is not None:
        claimed_node = first_rank // ranks_per_node
        for rank in range(first_rank + 1, first_rank + ranks_per_node):
            if supervisor.claim([rank], local_rank) is None:
                raise explain_occupied(job, claimed_node)
        return claimed_node
    if node is None:
        raise ConfigError(
            f"all {places // ranks_per_node} nodes of the job have a process; only a failed or vacant node can join"
        )
    raise explain_occupied(job, node)


def explain_occupied(job: JobStore, node: int) -> ConfigError:
    """Return the error for a node that another supervisor runs."""
    if Liveness(job.store).is_dead(node * job.ranks_per_node):
        return ConfigError(f"node {node} has a process that is rejoining or stalled; wait for it, or terminate it")
    return ConfigError(f"node {node} is alive and already has a supervisor; only a failed or vacant node can join")
