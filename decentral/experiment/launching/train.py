"""The command `decentral train`: train an experiment's main method on real processes.

The same command runs in every process of the job. `train_experiment` finds out whether this process has to start the
ranks, supervise a rank, or be a rank, and `_TrainingJob` has a method for each of these roles.
"""

import signal
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

from decentral.config import Experiment, TableFile
from decentral.config.loading import load_experiment
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import (
    ResumePoint,
    build_checkpoint_policy,
    select_checkpoint,
    validate_checkpoint,
)
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.launching import ranks, resuming
from decentral.experiment.launching.netlab import NetworkLab
from decentral.experiment.launching.status_file import publish_status
from decentral.experiment.main_method import follow_main_method, run_main_method, write_missing_comparison
from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
from decentral.experiment.preparation.prepared_run import check_transport_support, prepare_main_method
from decentral.experiment.preparation.stragglers import check_cpu_limits
from decentral.experiment.preparation.stream_plans import keep_plan
from decentral.experiment.preparation.unused_settings import warn_unused_settings
from decentral.experiment.report.progress import show_progress
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.recorded_experiment import keep_earlier_rules
from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder
from decentral.experiment.run import experiment_digest
from decentral.runtime.events import log_consensus_step
from decentral.runtime.launch.launchers.detection import BY_HAND, LaunchedRank, detect_launcher
from decentral.runtime.launch.world import World

_START = "the start of the run"
"""Name of the broadcast in which a node's first rank sends the run folder to the node's other ranks."""


def train_experiment(
    file: Path,
    overrides: Sequence[str] = (),
    *,
    out: Path | None = None,
    resume: Path | None = None,
    checkpoint: str | None = None,
    continues: bool = False,
    nproc: int | None = None,
    lab: NetworkLab | None = None,
    traced_rounds: int | None = None,
) -> Path | None:
    """Train on real processes: as a rank if a launcher started this process, else by starting all ranks.

    Like a launcher, this function takes over the signal handlers, the logging and the environment of its process.

    Args:
        file: the experiment file.
        overrides: settings that replace those of the file, each as `key=value`.
        out: run folder; None for a new one in `runs/`.
        resume: folder of the run to resume.
        checkpoint: name of the checkpoint to resume from; None for the newest.
        continues: whether to continue the run in `out`, if one has begun there.
        nproc: number of processes that the user expects.
        lab: network lab on whose hosts the ranks run.
        traced_rounds: number of rounds that each rank's trace keeps; None for no trace.

    Returns:
        The run folder in the process that reports the results, and in a rank started by hand at a site with local
        data; None in all other processes.

    Raises:
        DecentralError: bad input, or the run failed; a JobFailedError if it failed in another process.
    """
    if detect_launcher() is not None:
        # Slurm sends SIGUSR1 to all processes. The processes that train install a handler for it later.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    loaded = load_experiment(file, overrides)
    transport = loaded.experiment.transport
    this = detect_launcher()
    invocation = ranks.Invocation("train", file, overrides, ranks.trace_options(traced_rounds))
    with loaded.document.locate_errors():
        resume_point = resuming.parse_resume_point(resume, checkpoint, out)
        if traced_rounds and transport.vacant:
            raise ConfigError(
                "--trace needs all nodes from the start; omit --trace or `vacant`", (*transport.path, "vacant")
            )
        job = _TrainingJob(invocation, loaded.experiment, out, resume_point, continues, nproc)
        folder: Path | None
        if this is None:
            folder = job.start_ranks(lab)
        elif transport.survive and not ranks.is_launched_by_decentral():
            folder = job.supervise_rank(this)
        else:
            folder = job.run_rank(this, traced_rounds)
    return folder if ranks.reports_results(this) or _speaks_for_site(this, loaded.experiment) else None


def _speaks_for_site(this: LaunchedRank | None, experiment: Experiment) -> bool:
    """Whether a user started this rank by hand at a site with local data, and so expects the results there."""
    is_local = isinstance(experiment.data, TableFile) and experiment.data.is_local
    return (
        is_local
        and this is not None
        and this.launcher == BY_HAND.launcher
        and not this.one_machine
        and not ranks.is_launched_by_decentral()
    )


@dataclass(frozen=True)
class _TrainingJob:
    """A job of `decentral train`, with a method for each role of a process: launcher, supervisor or rank."""

    invocation: ranks.Invocation
    experiment: Experiment
    out: Path | None
    resume_point: ResumePoint | None
    continues: bool
    nproc: int | None

    def start_ranks(self, lab: NetworkLab | None) -> Path | None:
        """Check the job, start all of its ranks, wait for them, and return the run folder."""
        resume_point = self.resume_point or resuming.find_begun_run(self.out, self.continues)
        resumed = resume_point.run_folder if resume_point else None
        experiment = keep_plan(keep_earlier_rules(self.experiment, resumed), resumed)
        command = self.invocation.command
        with ranks.check_before_launch(self.nproc, experiment, lab):
            steps = load_consensus_steps(resumed, log=log_consensus_step)
            prepared = prepare_main_method(experiment, steps)
            check_transport_support(prepared)
            check_cpu_limits(experiment.stragglers)
            place = resumed or self.out or self.invocation.file
            build_checkpoint_policy(place, prepared, "wall", command, resume_point)  # only for its checks
            if resume_point:
                resume_point = select_checkpoint(resume_point)
                validate_checkpoint(resume_point, prepared, range(experiment.nodes))
        warn_unused_settings(experiment, simulated=False)
        if resumed is None:
            resuming.clear_begun_run(self.out, self.continues)
        folder = resumed or create_run_folder(self.out, experiment.name)
        options = [*(resume_point.options if resume_point else ()), *self.invocation.more]
        invocation = replace(self.invocation, more=options)
        if lab is not None and experiment.transport.survive:  # whose first host takes the folder over
            ranks.launch_supervisors(invocation, experiment, folder, lab)
            return None
        with lock_run_folder(folder):
            write_consensus_steps(steps, folder)
            if not experiment.transport.survive:
                ranks.launch_job(invocation, experiment, folder, lab)
                return folder
            from decentral.experiment.launching.supervised import supervise_all

            supervise_all(invocation, experiment, folder)
            if not (folder / COMPARISON_FILE).exists():
                write_missing_comparison(folder, command, prepared)
        return folder

    def supervise_rank(self, this: LaunchedRank) -> Path:
        """Run the rank that another launcher assigned to this process in a child process; return the run folder."""
        from decentral.experiment.launching.supervised import supervise_launched_rank

        experiment = self.experiment
        ranks.check_nproc(self.nproc, experiment, this, len(experiment.transport.vacant))
        warn_unused_settings(experiment, simulated=False)
        return supervise_launched_rank(this, self.invocation, experiment, self.out, self.resume_point, self.continues)

    def run_rank(self, this: LaunchedRank, traced_rounds: int | None) -> Path | None:
        """Train a node, or this rank's share of it; return the run folder on the node's first rank, else None."""
        experiment = self.experiment
        ranks.check_nproc(self.nproc, experiment, this)
        if not ranks.is_launched_by_decentral():
            warn_unused_settings(experiment, simulated=False)
        world = ranks.join_world(this, experiment, experiment_digest(experiment))
        with ranks.stay_in_node(world):
            if world.ranks.is_first:
                return self._lead(this, world, traced_rounds)
            self._follow(world)
        return None

    def _follow(self, world: World) -> None:
        """Train as a rank other than the first of its node, in the run folder that the first rank sends."""
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the first rank ends the run, after a checkpoint
        folder = Path(world.ranks.broadcast_bytes(_START, b"").decode())
        follow_main_method(world, self.experiment, folder)

    def _lead(self, this: LaunchedRank, world: World, traced_rounds: int | None) -> Path:
        """Train as the first rank of a node, and return the run folder on which all nodes have agreed."""
        experiment = self.experiment
        folder, resume_point = resuming.agree_on_start(world, experiment, self.out, self.resume_point, self.continues)
        world.ranks.broadcast_bytes(_START, str(folder).encode())
        with (
            lock_run_folder(folder) if ranks.reports_results(this) else nullcontext(),
            publish_status(world, folder),
            show_progress(experiment.rounds, world.rank == 0) as progress,
        ):
            recording = Recording(folder, self.invocation.command, progress, writes=world.rank == 0)
            log = ranks.choose_log_callback(world)
            run_main_method(world, experiment, recording, resume_point, traced_rounds, log)
        return folder
