"""Supervise the ranks of an experiment that survives failures.

A supervisor does not train: it runs ranks as child processes, and can start them again after a failure. It has one of
three roles, each a `Program` for `supervise`: it runs all ranks, or the one that a launcher such as torchrun has
given to it, or a node that is missing in a running job (`decentral join`).
"""

import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import chdir, contextmanager, suppress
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
from decentral.runtime.launch.launchers.detection import SUPERVISED_ALONE, LaunchedRank, count_restarts
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.nodes.counting import list_ranks
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.rendezvous.job_secret import MADE_VARIABLE, provide_secret
from decentral.runtime.launch.rendezvous.meeting import get_named_interface
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.independent_ranks import Disturb, Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.newcomers import find_job
from decentral.runtime.launch.supervision.supervise import Command, Joining, Program, supervise
from decentral.runtime.planning.method_loading import can_return
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.media.gloo import check_tls
from decentral.runtime.transport.tcp.addresses import is_loopback


def supervise_all(
    invocation: Invocation,
    experiment: Experiment,
    folder: Path,
    environment: Mapping[str, str] | None = None,
    disturb: Disturb | None = None,
) -> None:
    """Run the ranks of all nodes on this machine, until they and the ranks that join later have ended.

    Args:
        environment: further environment variables of the ranks.
        disturb: injects faults into the ranks, for `decentral chaos`.

    Raises:
        JobFailedError: the job failed.
    """
    with provide_secret() as made_secret:
        program = _AllRanks(invocation, experiment, folder, environment or {}, made_secret)
        program.disturb = disturb
        program.run()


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
    check_surviving_transport(experiment.transport)
    check_tls()
    program = _LaunchedRank(this, invocation, experiment, out, resume_point, continues)
    program.run(this)
    folder = program.folder
    if not (folder / COMPARISON_FILE).exists():  # no rank has written it to this disk
        experiment = keep_plan(keep_earlier_rules(experiment, folder), folder)
        prepared = prepare_main_method(experiment, load_consensus_steps(folder), load_present_sites(experiment))
        command = ranks.format_command("train", invocation.file, invocation.overrides)
        write_missing_comparison(folder, command, prepared, program.supervisor.finished_host)
    return folder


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
        program = _Newcomer(None)
        find = partial(find_job, run, get_named_interface(program.transport), program.transport.connect_timeout_s)
        program.run(joining=Joining(find, f"at {run}", node=node))
        return program.node, program.folder
    running = read_running_job(Path(run))
    program = _Newcomer(Path(run).resolve())
    here = running.working_folder if running.working_folder.is_dir() else Path.cwd()
    with use_environment({SECRET_VARIABLE: running.read_secret()}), chdir(here):
        transport = load_experiment(running.file, running.overrides).experiment.transport
        program.run(joining=Joining(lambda _: _find_job(running, transport, run), f"in {run}", node=node))
    return program.node, Path(run)


class _Experiment(Program):
    """What the three roles share. `invocation` and `folder` are known when the ranks start, at the latest."""

    invocation: Invocation
    folder: Path
    supervisor: Supervisor

    def take(self, experiment: Experiment, ranks_per_node: int) -> None:
        """Set the attributes that follow from the experiment."""
        self.experiment = experiment
        self.transport = experiment.transport
        self.digest = experiment_digest(experiment)
        self.settings = list_settings(experiment)
        self.starting = list_ranks(self.transport.list_starting_nodes(experiment.nodes), ranks_per_node)
        self.places = experiment.nodes * ranks_per_node
        self.restarts = self.transport.restarts
        self.notify = print_stderr

    def run(self, launched: LaunchedRank | None = None, joining: Joining | None = None) -> None:
        """Supervise the ranks, and raise JobFailedError if they or the job fail."""
        outcome = supervise(self, launched, joining)
        ranks.raise_on_failure(outcome, self.invocation, self.folder)

    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:  # noqa: ARG002
        is_returning = launched is None or job.was_linked(self.starting[launched.rank])
        if is_returning and not can_return(self.experiment):
            name = self.experiment.algorithm.name
            raise ConfigError(f"nodes of {name} cannot come back; the job goes on without them")

    def explain_over(self, where: str) -> ConfigError:
        return _explain_over(where)

    def build_command(self, supervisor: Supervisor, variables: Mapping[str, str], advises: bool = True) -> Command:
        """Return the command of the ranks, which get the further `variables`."""
        self.supervisor = supervisor
        words = [sys.executable, "-m", "decentral", *self.invocation.list_arguments(self.folder)]
        advice = advise_join(self.experiment, self.folder) if advises else ""
        return Command(words, {**ranks.build_rank_variables(self.experiment), **variables}, advice)


class _AllRanks(_Experiment):
    """Begins a job with all its ranks on this machine."""

    def __init__(
        self,
        invocation: Invocation,
        experiment: Experiment,
        folder: Path,
        environment: Mapping[str, str],
        made_secret: str | None,
    ) -> None:
        self.take(experiment, count_node_ranks(experiment, None))
        self.invocation = invocation
        self.folder = folder
        self._variables = {**environment, "LOCAL_WORLD_SIZE": str(len(self.starting))}
        self._made_secret = made_secret

    def find_local_rank(self, job: JobStore, index: int, rank: int) -> int | None:  # noqa: ARG002
        return rank

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        invocation = self.invocation
        with announce_job(job, self.folder, invocation.file, invocation.overrides, invocation.more, self._made_secret):
            yield self.build_command(supervisor, self._variables)


class _OneOfSeveral(_Experiment):
    """A supervisor beside others, which may be on other hosts."""

    def build_own_command(self, supervisor: Supervisor, local_size: int | None, advises: bool) -> Command:
        """Return the command of the ranks; this host has `local_size` ranks, or None if that is not known."""
        variables = {SUPERVISED_ALONE: "1"}
        if local_size:
            variables["LOCAL_WORLD_SIZE"] = str(local_size)
        supervisor.on_linked = partial(add_addresses, self.folder)
        return self.build_command(supervisor, variables, advises)

    def conclude(self, job: JobStore, outcome: JobOutcome) -> JobOutcome:
        """Let the job's first error be printed once on each host, by the first process that claims the report."""
        ending = job.open_ending()
        failure = ending.find_failure()
        if failure is None or failure.exit_code != outcome.code:
            return outcome
        return JobOutcome(outcome.code, failure.text, is_reported=not ending.claim_report(outcome.code))


class _LaunchedRank(_OneOfSeveral):
    """Runs the rank that a launcher has given to this process.

    Raises:
        ConfigError: the launcher has started another number of ranks than the experiment needs.
    """

    def __init__(
        self,
        this: LaunchedRank,
        invocation: Invocation,
        experiment: Experiment,
        out: Path | None,
        resume_point: ResumePoint | None,
        continues: bool,
    ) -> None:
        count = count_node_ranks(experiment, this)
        self.take(experiment, count)
        self.identity = str(self.digest)
        if "restarts" not in self.transport.model_fields_set and can_return(experiment):
            self.restarts = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))
        self._this = this
        self._typed = invocation
        self._out = out
        self._resume_point = resume_point
        self._continues = continues
        with ranks.advise_if_left_over():
            if this.size != len(self.starting):
                rule = "one rank is one node" if count == 1 else f"{count} ranks are one node"
                raise ConfigError(
                    f"{this.launcher} started {this.size} ranks for nodes: {experiment.nodes}; {rule} that is not "
                    f"vacant, so start {len(self.starting)} ranks"
                )
        ranks.warn_of_separate(this)

    def meet(self, launched: LaunchedRank, memory: HostMemory | None) -> JobStore:
        with ranks.advise_if_left_over():
            return super().meet(launched, memory)

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        (rank,) = supervisor.ranks
        checkpoints = {}
        if job.read_description(waits=False) is None:
            own = resuming.list_checkpoints(self._out, self._resume_point)
            checkpoints = job.meet("checkpoints", rank, self.starting, own)
        if not job.is_first:
            running = _receive_job(job, f"node {rank // job.ranks_per_node}")
            _adopt_job(job, running)
            self.folder = running.folder
            self.invocation = replace(self._typed, more=running.options)
            yield self.build_own_command(supervisor, self._this.local_size, advises=True)
            return
        continues = self._continues or (self._out is not None and (job.follows_another or count_restarts() > 0))
        self.folder, resume_point = resuming.choose_run_folder(
            checkpoints.values(), self.experiment, self._out, self._resume_point, continues
        )
        options = [*(resume_point.options if resume_point else ()), *self._typed.more]
        self.invocation = replace(self._typed, more=options)
        made_secret = os.environ.get(SECRET_VARIABLE) if os.environ.get(MADE_VARIABLE) else None
        with (
            lock_run_folder(self.folder),
            announce_job(job, self.folder, self._typed.file, self._typed.overrides, options, made_secret),
        ):
            yield self.build_own_command(supervisor, self._this.local_size, advises=True)


class _Newcomer(_OneOfSeveral):
    """Runs a node that is missing in a running job, with this host's copy of the job's experiment file.

    Args:
        folder: the job's run folder on this host; None to create it at the path that the job has.
    """

    def __init__(self, folder: Path | None) -> None:
        self.transport = Transport()
        self._own_folder = folder

    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:
        if job.runs_script():
            raise ConfigError(
                f"the job {where} runs a script; join it by `decentral supervise --join {job.address} SCRIPT`"
            )
        running = self._running = _receive_job(job, "this process")
        self.take(load_experiment(running.file, running.overrides).experiment, job.ranks_per_node)
        job.use_interface(get_named_interface(self.transport))
        who = f"a process on {socket.gethostname()}, with {running.file} as it is now,"
        job.check_experiment(who, self.digest, self.settings)
        super().check_job(job, where, launched)
        self.invocation = Invocation("train", running.file, running.overrides, running.options)
        self.folder = self._own_folder or running.folder

    def find_local_rank(self, job: JobStore, index: int, rank: int) -> int | None:
        if is_loopback(job.address.host) and "LOCAL_RANK" not in os.environ:
            return rank
        return index if job.ranks_per_node > 1 else None

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        count = job.ranks_per_node
        self.node = supervisor.ranks[0] // count
        if self._own_folder is None:
            _adopt_job(job, self._running)
        # A node of one rank may share its host with any number of ranks.
        yield self.build_own_command(supervisor, count if count > 1 else None, advises=False)


def _receive_job(job: JobStore, who: str) -> RunningJob:
    """Wait for the job's description, which node 0 publishes; `who` names this process in the error."""
    if (text := job.read_description(waits=True)) is None:
        raise LostNeighborError(f"{who} got no run folder from node 0; see what rank 0 has printed")
    return RunningJob.model_validate_json(text)


def _adopt_job(job: JobStore, running: RunningJob) -> None:
    """Create the job's run folder on this host, and write the job's description there unless node 0 has."""
    adopt_run_folder(running.folder, running.start, resumes="--resume" in running.options)
    if running.machine != socket.gethostname() or not (running.folder / JOB_FILE).exists():
        running.model_copy(update={**job.address._asdict(), "working_folder": Path.cwd()}).write()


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
            if job.read_description(waits=False) and _receive_job(job, "this process").id == running.id:
                return job
            job.close()  # a later job has the port
    raise _explain_over(f"in {run}", f", or does not answer at {', '.join(map(str, addresses[:4]))}")


def _explain_over(where: str, alternative: str = "") -> ConfigError:
    """Build the error for a job that has ended; `alternative` is a clause with another possible cause."""
    return ConfigError(f"the job {where} is over{alternative}; `decentral train --resume` goes on from a checkpoint")
