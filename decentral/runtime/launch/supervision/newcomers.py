"""What a supervisor does that comes to a running job without a rank: it finds the job, and a free place in it."""

from collections.abc import Callable
from time import monotonic, sleep

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.transport.authentication import SECRET_VARIABLE, read_secret
from decentral.runtime.transport.survival.liveness import Liveness, are_all_linked, read_ranks_per_node
from decentral.runtime.transport.tcp.addresses import Address

_LOOK_S = 0.25


def find_job(text: str, interface: str, timeout_s: float) -> JobStore:
    """Join the job of which a member listens at `HOST:PORT`.

    Raises:
        ConfigError: this process has not the job's secret, or no job answers there.
    """
    address = Address.parse(text)
    if address is None or not address.port:
        raise ConfigError(f"found {text!r} as the address of a job; required: HOST:PORT of any of its hosts")
    if read_secret() is None:
        raise ConfigError(f"found no {SECRET_VARIABLE}; set the job's, since without one it admits no further host")
    try:
        return JobStore.find(address, interface, timeout_s)
    except ConnectionError as error:
        raise ConfigError(f"found no job at {error}; give the address and port of a host that runs it") from error


def wait_for_start(job: JobStore, starting: int, timeout_s: float, name: str) -> bool:
    """Wait until the ranks that start a job are linked; return False if the job is over.

    Raises:
        LostNeighborError: they are not in time; `name` says where the job is.
    """
    roster = Roster(job.store)
    deadline = monotonic() + timeout_s
    while not (roster.has_finished() or roster.read_outcome()):
        if are_all_linked(job.store, starting):
            return True
        if monotonic() > deadline:
            raise LostNeighborError(f"the job {name} has not begun to train within {timeout_s:g} s; join it later")
        sleep(_LOOK_S)
    return False


def claim_missing(
    supervisor: Supervisor, job: JobStore, places: int, node: int | None, local_rank: Callable[[int], int | None]
) -> int:
    """Take on all ranks of a failed or vacant node, and return it. Of several, one that nobody has run comes first.

    Args:
        places: of the job, one for each rank.
        node: the one to take; None for any.
        local_rank: returns a rank's number on this host, if that is known.

    Raises:
        ConfigError: there is none.
    """
    liveness = Liveness(job.store)
    count = read_ranks_per_node(job.store)
    missing = [first for first in range(0, places, count) if node in (None, first // count) and liveness.is_dead(first)]
    if (first := supervisor.claim(sorted(missing, key=supervisor.was_claimed), local_rank)) is not None:
        if any(supervisor.claim([rank], local_rank) is None for rank in range(first + 1, first + count)):
            raise explain_occupied(job, first // count)
        return first // count
    if node is None:
        raise ConfigError(
            f"all {places // count} nodes of the job have a process; only a failed or vacant node can join"
        )
    raise explain_occupied(job, node)


def explain_occupied(job: JobStore, node: int) -> ConfigError:
    """Return the error for a node that another supervisor runs."""
    if Liveness(job.store).is_dead(node * read_ranks_per_node(job.store)):
        return ConfigError(
            f"node {node} has a process that is on its way back, or stands still; wait for it, or end it"
        )
    return ConfigError(f"node {node} is alive; only a failed or vacant node can join")
