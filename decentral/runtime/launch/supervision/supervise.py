"""`supervise`, the one function that starts a supervisor: it finds or begins the job, claims ranks, and runs them.

A `Program` says what the ranks run: a user's script (`script_job.py`), or an experiment.
"""

import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import NamedTuple

from decentral.config import Transport
from decentral.errors import ConfigError, DecentralError
from decentral.runtime.launch.launchers.detection import BY_HAND, TORCHRUN, LaunchedRank
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.process_settings import end_with_parent, raise_file_limit
from decentral.runtime.launch.rendezvous.admission import Settings, admit, publish_experiment
from decentral.runtime.launch.rendezvous.endpoint_rendezvous import meet_endpoints
from decentral.runtime.launch.rendezvous.store_rendezvous import get_named_interface
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.independent_ranks import Disturb, Notify, Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.newcomers import claim_missing, explain_occupied, wait_for_start
from decentral.runtime.launch.supervision.places import announce_start, count_places, read_starting


class Command(NamedTuple):
    """What each rank of a supervisor runs."""

    words: Sequence[str]
    variables: Mapping[str, str]
    advice: str = ""  # tells the user how to bring back a lost node


class Joining(NamedTuple):
    """How a supervisor without a rank comes to a running job."""

    find: Callable[[HostMemory | None], JobStore]
    where: str  # names the job in messages, such as `at HOST:PORT`
    ranks: int | None = None  # how many to add; by default those of one node
    node: int | None = None  # the node to run; by default any that is missing


class Program(ABC):
    """What a job runs. A newcomer may learn the attributes from the job, in `check_job`.

    Attributes:
        digest, settings: what `admit` compares.
        identity: a digest by which this host recognizes its earlier job; empty if it is to remember none.
        starting: the ranks that start a new job.
        places: the number of ranks that the job has room for, as far as that is known before the ranks run.
        restarts: how often the process of each rank may be started again.
        notify: called with lines for the user.
        disturb: injects faults on purpose.
    """

    transport: Transport
    digest: int
    settings: Settings | None = None
    identity: str = ""
    starting: Sequence[int]
    places: int
    restarts: int
    notify: Notify
    disturb: Disturb | None = None

    @abstractmethod
    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:
        """Raise ConfigError if this supervisor does not fit a job that another one has begun."""

    @abstractmethod
    def open(self, job: JobStore, supervisor: Supervisor) -> AbstractContextManager[Command]:
        """Return a context within which the ranks that `supervisor` has claimed can run."""

    @abstractmethod
    def explain_over(self, where: str) -> ConfigError:
        """Return the error for a newcomer whose job has ended."""

    def meet(self, launched: LaunchedRank, memory: HostMemory | None) -> JobStore:
        """Meet the other supervisors that a launcher has started."""
        return meet_endpoints(launched, self.transport, memory=memory)

    def find_local_rank(self, job: JobStore, index: int, rank: int) -> int | None:  # noqa: ARG002
        """Return the number on this host of the supervisor's rank number `index`; None if that is not known."""
        return index

    def conclude(self, job: JobStore, outcome: JobOutcome) -> JobOutcome:  # noqa: ARG002
        """Return the outcome that the user is to get, once the ranks have ended."""
        return outcome


def supervise(program: Program, launched: LaunchedRank | None = None, joining: Joining | None = None) -> JobOutcome:
    """Run ranks of a job until it ends, or goes on without them.

    A supervisor runs the one rank that a launcher has given to it, or joins a running job, or else begins a job with
    all its ranks. A host that remembers a job looks for that first, and moves to it if it turns up later.

    Raises:
        ConfigError: the job refuses this process, or has no place for it.
        MissingEnvironmentError: the other supervisors cannot be reached.
    """
    raise_file_limit()
    memory = None
    if launched is not None and launched.launcher == TORCHRUN.launcher:
        end_with_parent(signal.SIGKILL)  # SIGTERM would ask the whole job to end
    elif program.identity and (launched is None or launched.launcher == BY_HAND.launcher):
        memory = HostMemory(program.identity, None if launched is None else launched.rank, program.notify)
    while True:
        try:
            with closing(_find_job(program, launched, joining, memory)) as job:
                outcome = _run_ranks(job, program, launched, joining)
        except DecentralError:
            if memory is None or not memory.has_to_move:
                raise
        else:
            if memory is None or not memory.has_to_move:
                return outcome
        memory.has_to_move = False
        program.notify(
            "another job with this script has trained further, and has contacted this host; this host joins that job"
        )


def _find_job(
    program: Program, launched: LaunchedRank | None, joining: Joining | None, memory: HostMemory | None
) -> JobStore:
    if launched is not None:
        return program.meet(launched, memory)
    if joining is not None:
        return joining.find(memory)
    return JobStore.keep(get_named_interface(program.transport), program.transport.connect_timeout_s, memory)


def _run_ranks(job: JobStore, program: Program, launched: LaunchedRank | None, joining: Joining | None) -> JobOutcome:
    where = f"at {job.address}" if joining is None else joining.where
    if job.is_first:
        starting, places = _choose_start(program, job.memory if launched is None else None)
        announce_start(job.store, starting)
        publish_experiment(job.store, program.digest, program.settings)
    else:
        program.check_job(job, where, launched)
        starting = read_starting(job.store)
        places = max(program.places, starting[-1] + 1)
    stays = launched is not None and launched.launcher != BY_HAND.launcher
    supervisor = Supervisor(job, places, program.notify, program.restarts, program.disturb, stays=stays)
    if launched is not None:
        _claim_launched(job, supervisor, program, launched)
    elif job.is_first:
        for index, rank in enumerate(starting):
            supervisor.claim([rank], partial(program.find_local_rank, job, index))
    elif wait_for_start(job, starting, program.transport.connect_timeout_s, where):
        count = len(program.starting) if joining is None else joining.ranks
        _claim_as_newcomer(job, supervisor, program, where, count, None if joining is None else joining.node)
    else:
        raise program.explain_over(where)
    with program.open(job, supervisor) as command:
        supervisor.advice = command.advice
        outcome = supervisor.run_command(command.words, command.variables)
    if job.memory is not None and not job.memory.has_to_move:
        if outcome.code == 0:
            job.memory.forget()
        elif job.open_ending().read_cause() is not None:
            job.memory.forget_job()
    return program.conclude(job, outcome)


def _choose_start(program: Program, memory: HostMemory | None) -> tuple[Sequence[int], int]:
    """Return the ranks that start a new job, and its places. A host keeps its ranks, which may name its checkpoints."""
    if memory is not None and len(memory.ranks) == len(program.starting) and memory.ranks[0] > 0:
        return memory.ranks, memory.places
    return program.starting, program.places


def _claim_launched(job: JobStore, supervisor: Supervisor, program: Program, launched: LaunchedRank) -> None:
    """Wait for the other supervisors that a launcher has started, and claim this one's rank."""
    rank = program.starting[launched.rank]
    admit(job.store, rank, program.starting, program.digest, program.settings)
    if supervisor.claim([rank], lambda _: launched.infer_local_rank()) is not None:
        return
    if not job.is_earlier or job.ranks_per_node > 1:
        raise explain_occupied(job, rank // job.ranks_per_node)
    _claim_as_newcomer(job, supervisor, program, f"at {job.address}", 1, None)  # another host has taken its place


def _claim_as_newcomer(
    job: JobStore, supervisor: Supervisor, program: Program, where: str, count: int | None, node: int | None
) -> None:
    """Claim `count` ranks of a running job: those that this host has had if they are free, and else missing ones."""
    places = count_places(job.store, supervisor.declared_size)
    ranks_per_node = job.ranks_per_node
    count = count or ranks_per_node
    if count % ranks_per_node:
        raise ConfigError(
            f"found `--nproc {count}`, but the job's nodes have {ranks_per_node} ranks each; use a multiple of that "
            "number"
        )
    if node is not None and not 0 <= node < places // ranks_per_node:
        raise ConfigError(
            f"--node {node}: no such node; the job has nodes 0 to {places // ranks_per_node - 1}, and a new node needs "
            "a slot that transport.vacant reserved at the job's start"
        )
    remembered = [] if job.memory is None else [rank for rank in job.memory.ranks if rank < places]
    for index in range(0, count, ranks_per_node):

        def find_local_rank(rank: int, index: int = index) -> int | None:
            return program.find_local_rank(job, index + rank % ranks_per_node, rank)

        preferred = remembered[index] if index < len(remembered) else None
        claimed = claim_missing(supervisor, job, places, node, find_local_rank, preferred)
        room = f" of at most {places // ranks_per_node}" if program.identity else ""
        program.notify(f"node {claimed}{room} joins the job {where}")
