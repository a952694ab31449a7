"""Supervise one rank of a job that survives failures: as a process that a launcher started, or for `decentral join`."""

import os
import signal
import socket
from contextlib import chdir
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import monotonic, sleep

from decentral.config import Experiment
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
    advise_join,
    announce_job,
    list_stores_in,
    read_running_job,
)
from decentral.experiment.main_method import write_missing_comparison
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.recorded_experiment import keep_table_rules
from decentral.experiment.results.run_folder import adopt_run_folder, lock_run_folder
from decentral.experiment.run import experiment_digest
from decentral.experiment.setup.consensus_steps import load_consensus_steps
from decentral.experiment.setup.preparation import prepare_main_method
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
from decentral.runtime.launch.process_settings import end_with_parent, raise_file_limit, use_environment
from decentral.runtime.launch.rendezvous.admission import admit, check_experiment
from decentral.runtime.launch.rendezvous.job_secret import MADE_VARIABLE, read_kept_secret
from decentral.runtime.launch.rendezvous.stores import ANSWER_S, LOOPBACK
from decentral.runtime.launch.rendezvous.tls import check_tls
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore, meet_supervisors
from decentral.runtime.launch.supervision.roster import RENEW_EVERY_S, Roster
from decentral.runtime.planning.method_loading import can_return
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.survival.liveness import Liveness, are_all_linked, was_linked


def supervise_launched_rank(
    this: LaunchedRank,
    invocation: Invocation,
    experiment: Experiment,
    out: Path | None,
    resume_point: ResumePoint | None,
    continues: bool,
) -> Path:
    """Run the rank that a launcher has given to this process as its child, and return the run folder.

    The supervisor of node 0 chooses the folder and the checkpoint, and holds the folder's lock.

    Raises:
        JobFailedError: the job failed.
    """
    job, node = _meet(this, experiment)
    resuming.report_checkpoints(job.store, node, out, resume_point)
    if not job.is_kept_here:
        running = _receive_job(job, node)
        _run_launched(this, job, node, replace(invocation, more=running.options), experiment, running.folder)
        return running.folder
    continues = continues or (out is not None and (job.follows_another or count_restarts() > 0))
    folder, resume_point = resuming.choose_run_folder(job.store, experiment, out, resume_point, continues)
    options = [*(resume_point.options if resume_point else ()), *invocation.more]
    made_secret = os.environ.get(SECRET_VARIABLE) if os.environ.get(MADE_VARIABLE) else None
    file, overrides = invocation.file, invocation.overrides
    with lock_run_folder(folder), announce_job(job, folder, file, overrides, options, made_secret):
        _run_launched(this, job, node, replace(invocation, more=options), experiment, folder)
    return folder


def _meet(this: LaunchedRank, experiment: Experiment) -> tuple[JobStore, int]:
    """Meet the other supervisors; return the job's store and the node of this one."""
    transport = experiment.transport
    check_surviving_transport(transport)
    check_tls()
    starting = transport.list_starting_nodes(experiment.nodes)
    with ranks.advise_if_left_over():
        if this.size != len(starting):
            raise ConfigError(
                f"{this.launcher} started {this.size} ranks for nodes: {experiment.nodes}; one rank is one node that "
                f"is not vacant, so start {len(starting)} ranks"
            )
        if this.launcher == TORCHRUN.launcher:
            end_with_parent(signal.SIGKILL)  # SIGTERM would ask the whole job to end
        raise_file_limit()
        ranks.warn_of_separate(this)
        job, node = meet_supervisors(this, transport), starting[this.rank]
    admit(job.store, node, starting, experiment_digest(experiment))
    if was_linked(job.store, node):
        _check_can_return(experiment)
    return job, node


def _receive_job(job: JobStore, node: int) -> RunningJob:
    """Wait for what node 0 has chosen; without a shared disk, leave it in the run folder of this host."""
    try:
        running = RunningJob.model_validate_json(job.store.get(JOB_KEY))
    except RuntimeError as error:
        raise LostNeighborError(f"node {node} got no run folder from node 0; see what rank 0 has printed") from error
    job.store.check([f"{JOB_KEY}/{running.id}"])  # so that this host's copy of the store has it
    adopt_run_folder(running.folder, running.start, resumes="--resume" in running.options)
    if running.machine != socket.gethostname() or not (running.folder / JOB_FILE).exists():
        running.model_copy(update={"host": job.host, "port": job.port, "working_folder": Path.cwd()}).write()
    return running


def _run_launched(
    this: LaunchedRank, job: JobStore, node: int, invocation: Invocation, experiment: Experiment, folder: Path
) -> None:
    restarts = experiment.transport.restarts
    if "restarts" not in experiment.transport.model_fields_set and can_return(experiment):
        restarts = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))
    stays, advice = this.launcher != BY_HAND.launcher, advise_join(experiment, folder)
    supervisor = Supervisor(job, experiment.nodes, print_stderr, restarts, stays=stays, advice=advice)
    if supervisor.claim([node], lambda _: this.local_rank) is None:
        raise _explain_occupied(job, node)
    with use_environment({"LOCAL_WORLD_SIZE": str(this.local_size)} if this.local_size else {}):
        _run(supervisor, invocation, experiment, folder)
    if not (folder / COMPARISON_FILE).exists():
        prepared = prepare_main_method(
            keep_plan(keep_table_rules(experiment, folder), folder),
            load_consensus_steps(folder),
            load_present_sites(experiment),
        )
        command = ranks.format_command("train", invocation.file, invocation.overrides)
        write_missing_comparison(folder, command, prepared, supervisor.finished_host)


def _run(supervisor: Supervisor, invocation: Invocation, experiment: Experiment, folder: Path) -> None:
    variables = ranks.build_rank_variables(experiment) | {SUPERVISED_ALONE: "1"}
    supervisor.on_linked = partial(list_stores_in, folder)
    ranks.raise_on_failure(supervisor.run(invocation.list_arguments(folder), variables), invocation, folder)


def join_job(run: Path, node: int | None) -> int:
    """Run a node that is missing in a running job until the job ends, and return its number.

    Raises:
        ConfigError: the job is over or has another secret, or the node is not missing or cannot come back.
        JobFailedError: the node or the job failed.
    """
    running, folder = read_running_job(run), run.resolve()
    secret = os.environ.get(SECRET_VARIABLE) or read_kept_secret(running.secret_file)
    here = running.working_folder if running.working_folder.is_dir() else Path.cwd()
    with use_environment({SECRET_VARIABLE: secret}), chdir(here):
        job = _find_job(running, run)
        try:
            experiment = load_experiment(running.file, running.overrides).experiment
            job = job.keep_copy(experiment.transport)
            job.store.check([JOB_KEY, f"{JOB_KEY}/{running.id}"])  # so that the copy has them
            check_experiment(
                job.store, f"this process, with {running.file} as it is now,", experiment_digest(experiment)
            )
            _check_can_return(experiment)
            _wait_for_start(job, experiment, run)
            supervisor = Supervisor(job, experiment.nodes, print_stderr, experiment.transport.restarts)
            node = _claim_missing(supervisor, job, experiment.nodes, node)
        except RuntimeError as error:  # of the store
            raise _explain_over(run) from error
        print_stderr(f"node {node} joins the job in {run}")
        invocation = Invocation("train", running.file, running.overrides, running.options)
        _run(supervisor, invocation, experiment, folder)
    return node


def _find_job(running: RunningJob, run: Path) -> JobStore:
    if running.host == LOOPBACK and running.machine != socket.gethostname():
        raise ConfigError(
            f"the job in {run} listens on {running.machine} alone; join it there, or start it with transport.interface"
        )
    for host, port in (stores := running.list_stores()):
        job = JobStore.find(host, port, 6 * ANSWER_S)
        if job is not None and job.store.check([f"{JOB_KEY}/{running.id}"]):
            return job
    raise _explain_over(run, f", or does not answer at {', '.join(f'{host}:{port}' for host, port in stores[:4])}")


def _wait_for_start(job: JobStore, experiment: Experiment, run: Path) -> None:
    """Wait until the nodes that start the job are linked."""
    roster, timeout_s = Roster(job.store), experiment.transport.connect_timeout_s
    deadline = monotonic() + timeout_s
    while not (roster.has_finished() or roster.read_outcome()):
        if are_all_linked(job.store, experiment.nodes):
            return
        if monotonic() > deadline:
            raise LostNeighborError(f"the job in {run} has not begun to train within {timeout_s:g} s; join it later")
        sleep(RENEW_EVERY_S)
    raise _explain_over(run)


def _claim_missing(supervisor: Supervisor, job: JobStore, nodes: int, node: int | None) -> int:
    if node is not None and not 0 <= node < nodes:
        raise ConfigError(
            f"--node {node}: no such node; the job has nodes 0 to {nodes - 1}, and new ones need a place in "
            "transport.vacant from its start"
        )
    liveness, is_local = Liveness(job.store), job.host == LOOPBACK and "LOCAL_RANK" not in os.environ
    missing = [each for each in range(nodes) if node in (None, each) and liveness.is_dead(each)]
    if (claimed := supervisor.claim(missing, lambda rank: rank if is_local else None)) is not None:
        return claimed
    if node is None:
        raise ConfigError(f"all {nodes} nodes of the job have a process; only a failed or vacant node can join")
    raise _explain_occupied(job, node)


def _check_can_return(experiment: Experiment) -> None:
    if not can_return(experiment):
        raise ConfigError(f"nodes of {experiment.algorithm.name} cannot come back; the job goes on without them")


def _explain_occupied(job: JobStore, node: int) -> ConfigError:
    if Liveness(job.store).is_dead(node):
        return ConfigError(
            f"node {node} has a process that is on its way back, or stands still; wait for it, or end it"
        )
    return ConfigError(f"node {node} is alive; only a failed or vacant node can join")


def _explain_over(run: Path, alternative: str = "") -> ConfigError:
    return ConfigError(f"the job in {run} is over{alternative}; `decentral train --resume` goes on from a checkpoint")
