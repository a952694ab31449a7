"""Supervise the ranks of an experiment that survives failures.

A supervisor does not train: it runs ranks as child processes, and can start them again after a failure. It has one of
three roles, each a `Program` for `supervise`: it runs all ranks, or the one that a launcher such as torchrun has
given to it, or a node that is missing in a running job. The last role is in `newcomer.py`.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from decentral.config import Experiment
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.launching import ranks, resuming
from decentral.experiment.launching.ranks import Invocation
from decentral.experiment.launching.running_job import announce_job
from decentral.experiment.launching.supervised_experiment import (
    OneOfSeveral,
    SupervisedExperiment,
    adopt_job,
    receive_job,
)
from decentral.experiment.main_method import write_missing_comparison
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.node_ranks import count_node_ranks
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.preparation.sites import load_present_sites
from decentral.experiment.preparation.stream_plans import keep_plan
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.recorded_experiment import keep_earlier_rules
from decentral.experiment.results.run_folder import lock_run_folder
from decentral.runtime.launch.groups.transport_choice import check_surviving_transport
from decentral.runtime.launch.launchers.detection import LaunchedRank, count_restarts
from decentral.runtime.launch.rendezvous.job_secret import MADE_VARIABLE
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.independent_ranks import Disturb, Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.supervise import Command
from decentral.runtime.planning.method_loading import can_return
from decentral.runtime.transport.media.gloo import check_tls
from decentral.runtime.transport.secret import SECRET_VARIABLE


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
    program = _AllRanks(invocation, experiment, folder, environment or {})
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


class _AllRanks(SupervisedExperiment):
    """Begins a job with all its ranks on this machine."""

    def __init__(
        self, invocation: Invocation, experiment: Experiment, folder: Path, environment: Mapping[str, str]
    ) -> None:
        self.take(experiment, count_node_ranks(experiment, None))
        self.invocation = invocation
        self.folder = folder
        self._variables = {**environment, "LOCAL_WORLD_SIZE": str(len(self.starting))}

    def find_local_rank(self, job: JobStore, index: int, rank: int) -> int | None:  # noqa: ARG002
        return rank

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        invocation = self.invocation
        with announce_job(job, self.folder, invocation.file, invocation.overrides, invocation.more, None):
            yield self.build_command(supervisor, self._variables)


class _LaunchedRank(OneOfSeveral):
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
                rule = "1 rank" if count == 1 else f"{count} ranks"
                raise ConfigError(
                    f"{this.launcher} started {this.size} ranks for nodes: {experiment.nodes}; each node that is not "
                    f"vacant needs {rule}, so start {len(self.starting)} ranks"
                )
        ranks.refuse_separate_jobs(this)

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
            running = receive_job(job, f"node {rank // job.ranks_per_node}")
            adopt_job(job, running)
            self.folder = running.folder
            self.invocation = replace(self._typed, more=running.options)
            yield self.build_own_command(supervisor, self._this.local_size)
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
            yield self.build_own_command(supervisor, self._this.local_size)
