"""Supervise ranks in a job that survives failures.

A supervisor does not train: it runs a rank as a child process, and can start the rank again after a failure.
`supervise_launched_rank` makes a supervisor of a process that a launcher such as torchrun has started. `join_job`,
which is the command `decentral join`, supervises a node that is missing in a running job.
"""

import os
import signal
import socket
from contextlib import chdir, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from decentral.config import Experiment, Transport
from decentral.config.loading import load_experiment
from decentral.config.notices import print_stderr
from decentral.errors import ConfigError, LostNeighborError
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.jobs import ranks, resuming
from decentral.experiment.jobs.ranks import Invocation
from decentral.experiment.jobs.running_job import (
    JOB_FILE,
    JOB_KEY,
    RunningJob,
    add_addresses,
    advise_join,
    announce_job,
    parse_job_address,
    read_running_job,
)
from decentral.experiment.main_method import write_missing_comparison
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.recorded_experiment import keep_earlier_rules
from decentral.experiment.results.run_folder import adopt_run_folder, lock_run_folder
from decentral.experiment.run import experiment_digest
from decentral.experiment.setup.consensus_steps import load_consensus_steps
from decentral.experiment.setup.node_ranks import count_node_ranks
from decentral.experiment.setup.preparation import prepare_main_method
from decentral.experiment.setup.same_inputs import list_settings
from decentral.experiment.setup.sites import load_present_sites
from decentral.experiment.setup.stream_plans import keep_plan
from decentral.runtime.launch.groups.transport_choice import check_surviving_transport
from decentral.runtime.launch.launchers.detection import (
    BY_HAND,
    SUPERVISED_ALONE,
    TORCHRUN,
    LaunchedRank,
    count_restarts,
)
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.nodes.counting import list_ranks
from decentral.runtime.launch.process_settings import end_with_parent, raise_file_limit, use_environment
from decentral.runtime.launch.rendezvous.admission import admit, check_experiment, runs_experiment
from decentral.runtime.launch.rendezvous.endpoint_meeting import meet_endpoints
from decentral.runtime.launch.rendezvous.job_secret import MADE_VARIABLE
from decentral.runtime.launch.rendezvous.meeting import get_named_interface
from decentral.runtime.launch.rendezvous.tls import check_tls
from decentral.runtime.launch.supervision.first_fault import read_first_fault
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.newcomers import claim_missing, explain_occupied, find_job, wait_for_start
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.launch.supervision.script_job import SCRIPT_DIGEST
from decentral.runtime.planning.method_loading import can_return
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.survival.liveness import read_ranks_per_node, was_linked
from decentral.runtime.transport.tcp.addresses import is_loopback


def supervise_launched_rank(
    this: LaunchedRank,
    invocation: Invocation,
    experiment: Experiment,
    out: Path | None,
    resume_point: ResumePoint | None,
    continues: bool,
) -> Path:
    """Run the rank that a launcher assigned to this process in a child process, and return the run folder.

    The supervisor of node 0 chooses the folder and the checkpoint, and holds the folder's lock.

    Raises:
        JobFailedError: the job failed.
    """
    job, rank = _meet(this, experiment)
    node, index = divmod(rank, count_node_ranks(experiment, this))
    with closing(job):
        if index == 0:
            resuming.report_checkpoints(job.store, node, out, resume_point)
        if not job.is_first:
            running = _receive_job(job, f"node {node}")
            _adopt_job(job, running)
            _run_launched(this, job, rank, replace(invocation, more=running.options), experiment, running.folder)
            return running.folder
        continues = continues or (out is not None and (job.follows_another or count_restarts() > 0))
        folder, resume_point = resuming.choose_run_folder(job.store, experiment, out, resume_point, continues)
        options = [*(resume_point.options if resume_point else ()), *invocation.more]
        made_secret = os.environ.get(SECRET_VARIABLE) if os.environ.get(MADE_VARIABLE) else None
        file = invocation.file
        overrides = invocation.overrides
        with lock_run_folder(folder), announce_job(job, folder, file, overrides, options, made_secret):
            _run_launched(this, job, rank, replace(invocation, more=options), experiment, folder)
    return folder


def _meet(this: LaunchedRank, experiment: Experiment) -> tuple[JobStore, int]:
    """Meet the other supervisors; return the job's store and the rank that this process supervises."""
    transport = experiment.transport
    check_surviving_transport(transport)
    check_tls()
    count = count_node_ranks(experiment, this)
    starting = list_ranks(transport.list_starting_nodes(experiment.nodes), count)
    with ranks.advise_if_left_over():
        if this.size != len(starting):
            rule = "one rank is one node" if count == 1 else f"{count} ranks are one node"
            raise ConfigError(
                f"{this.launcher} started {this.size} ranks for nodes: {experiment.nodes}; {rule} that is not vacant, "
                f"so start {len(starting)} ranks"
            )
        if this.launcher == TORCHRUN.launcher:
            end_with_parent(signal.SIGKILL)  # SIGTERM would ask the whole job to end
        raise_file_limit()
        ranks.warn_of_separate(this)
        job = meet_endpoints(this, transport)
        rank = starting[this.rank]
    admit(job.store, rank, starting, experiment_digest(experiment), list_settings(experiment))
    if was_linked(job.store, rank):
        _check_can_return(experiment)
    return job, rank


def _receive_job(job: JobStore, who: str) -> RunningJob:
    """Wait for the job's description, which node 0 puts in the store; `who` names this process in the error."""
    try:
        return RunningJob.model_validate_json(job.store.get(JOB_KEY))
    except StoreError as error:
        raise LostNeighborError(f"{who} got no run folder from node 0; see what rank 0 has printed") from error


def _adopt_job(job: JobStore, running: RunningJob) -> None:
    """Create the job's run folder on this host, and write the job's description there unless node 0 has."""
    adopt_run_folder(running.folder, running.start, resumes="--resume" in running.options)
    if running.machine != socket.gethostname() or not (running.folder / JOB_FILE).exists():
        running.model_copy(update={**job.address._asdict(), "working_folder": Path.cwd()}).write()


def _run_launched(
    this: LaunchedRank, job: JobStore, rank: int, invocation: Invocation, experiment: Experiment, folder: Path
) -> None:
    """Claim and run a launched rank; afterwards write the run's comparison if no rank has written it to this disk."""
    restarts = experiment.transport.restarts
    if "restarts" not in experiment.transport.model_fields_set and can_return(experiment):
        restarts = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))
    stays = this.launcher != BY_HAND.launcher
    advice = advise_join(experiment, folder)
    count = count_node_ranks(experiment, this)
    supervisor = Supervisor(job, experiment.nodes * count, print_stderr, restarts, stays=stays, advice=advice)
    if supervisor.claim([rank], lambda _: this.infer_local_rank()) is None:
        raise explain_occupied(job, rank // count)
    _run(job, supervisor, invocation, experiment, folder, this.local_size)
    if not (folder / COMPARISON_FILE).exists():
        prepared = prepare_main_method(
            keep_plan(keep_earlier_rules(experiment, folder), folder),
            load_consensus_steps(folder),
            load_present_sites(experiment),
        )
        command = ranks.format_command("train", invocation.file, invocation.overrides)
        write_missing_comparison(folder, command, prepared, supervisor.finished_host)


def _run(
    job: JobStore,
    supervisor: Supervisor,
    invocation: Invocation,
    experiment: Experiment,
    folder: Path,
    local_size: int | None,
) -> None:
    """Run the ranks that `supervisor` has claimed, and raise JobFailedError if they or the job fail.

    Args:
        local_size: number of ranks on this host; None if unknown.
    """
    variables = ranks.build_rank_variables(experiment) | {SUPERVISED_ALONE: "1"}
    if local_size:
        variables["LOCAL_WORLD_SIZE"] = str(local_size)
    supervisor.on_linked = partial(add_addresses, folder)
    outcome = supervisor.run(invocation.list_arguments(folder), variables)
    if (fault := read_first_fault(job.store, 0)) is not None:
        code, reason = fault
        if outcome.code == code:
            # The job's first error is printed once on each host, by the first process that claims the report.
            outcome = JobOutcome(code, reason, is_reported=not Roster(job.store).claim_report(code))
    ranks.raise_on_failure(outcome, invocation, folder)


def join_job(run: str, node: int | None) -> tuple[int, Path]:
    """Run a node that is missing in a running job until the job ends; return its number and the run folder.

    Args:
        run: the job's run folder, or `HOST:PORT` of one of its hosts.
        node: the node to run; None for any missing node.

    Raises:
        ConfigError: the job is over or has another secret, or the node is not missing or cannot come back.
        JobFailedError: the node or the job failed.
    """
    if parse_job_address(run):
        return _join_by_address(run, node)
    running = read_running_job(Path(run))
    folder = Path(run).resolve()
    secret = running.read_secret()
    here = running.working_folder if running.working_folder.is_dir() else Path.cwd()
    with use_environment({SECRET_VARIABLE: secret}), chdir(here):
        experiment = load_experiment(running.file, running.overrides).experiment
        with closing(_find_job(running, experiment.transport, run)) as job:
            supervisor, node = _take_place(job, running, experiment, f"in {run}", node)
            invocation = Invocation("train", running.file, running.overrides, running.options)
            _run(job, supervisor, invocation, experiment, folder, _count_joining_ranks(job))
    return node, Path(run)


def _join_by_address(address: str, node: int | None) -> tuple[int, Path]:
    """Join the job at `HOST:PORT`, with this host's copy of the experiment file and the job's run folder path."""
    defaults = Transport()
    with closing(find_job(address, get_named_interface(defaults), defaults.connect_timeout_s)) as job:
        if runs_experiment(job.store, "this process", SCRIPT_DIGEST):
            raise ConfigError(
                f"the job at {address} runs a script; join it by `decentral supervise --join {address} SCRIPT`"
            )
        running = _receive_job(job, "this process")
        experiment = load_experiment(running.file, running.overrides).experiment
        job.use_interface(get_named_interface(experiment.transport))
        supervisor, node = _take_place(job, running, experiment, f"at {address}", node)
        _adopt_job(job, running)
        invocation = Invocation("train", running.file, running.overrides, running.options)
        _run(job, supervisor, invocation, experiment, running.folder, _count_joining_ranks(job))
    return node, running.folder


def _count_joining_ranks(job: JobStore) -> int | None:
    """Return the ranks per node; None if that is 1, since such a node may share its host with any number of ranks."""
    count = read_ranks_per_node(job.store)
    return count if count > 1 else None


def _find_job(running: RunningJob, transport: Transport, run: str) -> JobStore:
    """Connect to the described job at the first of its addresses that answers; `run` names the job in errors."""
    if is_loopback(running.host) and running.machine != socket.gethostname():
        raise ConfigError(
            f"the job in {run} listens on {running.machine} alone; join it there, or start it with transport.interface"
        )
    addresses = running.list_addresses()
    for address in addresses:
        with suppress(ConnectionError):
            job = JobStore.find(address, get_named_interface(transport), transport.connect_timeout_s)
            if job.store.check([JOB_KEY]) and _receive_job(job, "this process").id == running.id:
                return job
            job.close()  # a later job has the port
    raise _explain_over(f"in {run}", f", or does not answer at {', '.join(map(str, addresses[:4]))}")


def _take_place(
    job: JobStore, running: RunningJob, experiment: Experiment, where: str, node: int | None
) -> tuple[Supervisor, int]:
    """Return a supervisor that has claimed a missing node, and that node; `where` names the job in messages."""
    who = f"a process on {socket.gethostname()}, with {running.file} as it is now,"
    check_experiment(job.store, who, experiment_digest(experiment), list_settings(experiment))
    _check_can_return(experiment)
    if not wait_for_start(job, experiment.nodes, experiment.transport.connect_timeout_s, where):
        raise _explain_over(where)
    count = read_ranks_per_node(job.store)
    places = experiment.nodes * count
    if node is not None and not 0 <= node < experiment.nodes:
        raise ConfigError(
            f"--node {node}: no such node; the job has nodes 0 to {experiment.nodes - 1}, and new ones need a place in "
            "transport.vacant from its start"
        )
    supervisor = Supervisor(job, places, print_stderr, experiment.transport.restarts)
    is_local = is_loopback(job.address.host) and "LOCAL_RANK" not in os.environ

    def find_local_rank(rank: int) -> int | None:
        if is_local:
            return rank
        return rank % count if count > 1 else None

    node = claim_missing(supervisor, job, places, node, find_local_rank)
    print_stderr(f"node {node} joins the job {where}")
    return supervisor, node


def _check_can_return(experiment: Experiment) -> None:
    if not can_return(experiment):
        raise ConfigError(f"nodes of {experiment.algorithm.name} cannot come back; the job goes on without them")


def _explain_over(where: str, alternative: str = "") -> ConfigError:
    """Build the error for a job that has ended; `alternative` is a clause with another possible cause."""
    return ConfigError(f"the job {where} is over{alternative}; `decentral train --resume` goes on from a checkpoint")
