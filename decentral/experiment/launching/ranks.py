"""Run a command as a job of several processes: as one of the job's ranks, or by starting all of them here.

A process that no launcher has started checks the input, and `launch_job` then runs the same command again in each rank.
A rank calls `join_world`. The argument `this` is the rank that a launcher gave to this process, or None.
"""

import os
import shlex
import signal
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.config import Experiment
from decentral.errors import (
    ConfigError,
    JobFailedError,
    LostNeighborError,
    MissingEnvironmentError,
    Notice,
    PreemptedError,
    build_error,
)
from decentral.experiment.launching.netlab import NetworkLab, current_lab_options
from decentral.experiment.preparation.node_ranks import count_node_ranks, refuse_several_ranks
from decentral.experiment.preparation.same_inputs import list_settings
from decentral.runtime.events import log_consensus_step, log_links
from decentral.runtime.launch.groups.transport_choice import check_transport_device, read_emulated_links
from decentral.runtime.launch.launchers.detection import (
    STARTED_BY,
    SUPERVISED_ALONE,
    LaunchedRank,
    advise_unset,
    detect_launcher,
)
from decentral.runtime.launch.launchers.rank_count import REMEDY, check_one_job, describe_idle_hosts
from decentral.runtime.launch.nodes.counting import suggest_simulator
from decentral.runtime.launch.nodes.forming import form_nodes
from decentral.runtime.launch.own_device import (
    describe_shared_gpu,
    find_local_rank,
    resolve_own_device,
    select_own_device,
    settle_local_rank,
)
from decentral.runtime.launch.process_settings import end_with_parent
from decentral.runtime.launch.rendezvous.job_secret import provide_secret
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.devices import describe_unused_accelerator
from decentral.runtime.transport.media.gloo import check_tls
from decentral.runtime.transport.secret import read_secret

if TYPE_CHECKING:
    from decentral.config.loading import LoadedExperiment
    from decentral.runtime.launch.launchers.torchrun import JobOutcome

ONE_SIMULATOR_REMEDY = (
    "all simulated nodes run in one process, so start only one process, or use `decentral train` for several ranks"
)


@dataclass(frozen=True)
class Invocation:
    """The command line that the user typed, which each rank runs again.

    Args:
        verb: the subcommand, such as `train` or `bench step`.
        file: the experiment file.
        overrides: the `key=value` settings that were given with `-s`.
        more: further command-line options.
    """

    verb: str
    file: Path
    overrides: Sequence[str]
    more: Sequence[str] = ()

    @property
    def command(self) -> str:
        """The command that a user would type."""
        return format_command(self.verb, self.file, self.overrides, self.more)

    def list_arguments(self, folder: Path) -> list[str]:
        """Return the arguments of `decentral` for a rank, with `folder` as its run folder."""
        overrides = _override_options(self.overrides)
        return [*self.verb.split(), str(self.file), *overrides, *self.more, "--out", str(folder)]


def format_command(verb: str, file: Path, overrides: Sequence[str], more: Sequence[str] = ()) -> str:
    """Return the command that a user would type for this job."""
    command = shlex.join(["decentral", verb, str(file), *_override_options(overrides), *more])
    return command if verb == "simulate" else command + current_lab_options()


def trace_options(rounds: int | None) -> list[str]:
    """Return the options with which a rank records a trace of `rounds` rounds; no options if `rounds` is None."""
    return [] if rounds is None else ["--trace", "--trace-rounds", str(rounds)]


def _override_options(overrides: Sequence[str]) -> list[str]:
    return [word for override in overrides for word in ("-s", override)]


@contextmanager
def check_before_launch(nproc: int | None, experiment: Experiment, lab: NetworkLab | None = None) -> Iterator[None]:
    """Check a job before its ranks start; warnings within the context are ignored, since rank 0 repeats them.

    Raises:
        ConfigError: `--nproc` does not fit the number of nodes, or other options or the secret are invalid.
        MissingEnvironmentError: this machine does not have the GPU, or cannot create the network lab.
    """
    refuse_separate_jobs(None)
    nodes = experiment.nodes
    device = resolve_own_device(experiment.device)
    check_transport_device(experiment.transport, device)
    with warnings.catch_warnings(action="ignore"):
        read_emulated_links(experiment.transport, nodes, experiment.folder, device, one_machine=lab is None)
    check_tls()
    read_secret()
    if lab is not None:
        if nproc is not None:
            raise ConfigError(
                "--nproc starts processes on this machine and --netlab on the hosts of a network lab; give only one "
                "of the two"
            )
        refuse_several_ranks(experiment, "--netlab")
        lab.check(nodes)
    check_nproc(nproc, experiment, None, len(experiment.transport.vacant))
    with warnings.catch_warnings(action="ignore"):
        yield
    if nproc is None and lab is None and (idle := describe_idle_hosts(nodes)):
        warnings.warn(idle, Notice, stacklevel=2)


def check_nproc(nproc: int | None, experiment: Experiment, this: LaunchedRank | None, vacant: int = 0) -> None:
    """Raise ConfigError if `--nproc` is given and differs from the total ranks of the nodes that are not vacant."""
    nodes = experiment.nodes
    count = count_node_ranks(experiment, this)
    required = (nodes - vacant) * count
    if nproc is None or nproc == required:
        return
    simulator = suggest_simulator(nproc, nodes - vacant)
    if vacant:
        found = f"--nproc {nproc} for nodes: {nodes}, {vacant} of them vacant"
        raise ConfigError(f"{found}; use --nproc {required}{simulator}")
    if count > 1:
        raise ConfigError(
            f"--nproc {nproc} for nodes: {nodes} of {count} ranks each; use --nproc {required}{simulator}"
        )
    remedy = f"one process is one node, so use --nproc {nodes} or -s nodes={nproc}"
    raise ConfigError(f"--nproc {nproc} for nodes: {nodes}; {remedy}{simulator}")


def refuse_separate_jobs(this: LaunchedRank | None, remedy: str = REMEDY) -> None:
    """Raise ConfigError if a launcher's processes would run as separate jobs instead of one job."""
    if not is_launched_by_decentral():
        check_one_job(this, remedy)


def run_on_ranks(
    invocation: Invocation,
    loaded: "LoadedExperiment",
    work: Callable[[World, Path], None],
    *,
    out: Path | None,
    nproc: int | None = None,
    lab: NetworkLab | None = None,
    continues: bool = False,
) -> Path | None:
    """Run a command over all methods of an experiment: as one of the job's ranks, or by starting them here.

    The ranks start without supervisors, and their world has no `survive`.

    Args:
        work: called as work(world, run folder) in each rank.
        continues: whether `out` may hold an unfinished comparison, which then goes on.

    Returns:
        The run folder in the process that reports the results; None in all others.
    """
    from decentral.config.resolved_methods import resolve_methods
    from decentral.experiment.comparison.compare import check_on_ranks
    from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
    from decentral.experiment.preparation.prepared_run import prepare_all
    from decentral.experiment.preparation.stragglers import check_cpu_limits
    from decentral.experiment.results.run_folder import lock_run_folder, open_comparison_folder
    from decentral.experiment.run import experiment_digest

    experiment = loaded.experiment
    unsupervised = experiment.without_survival()
    this = detect_launcher()
    with loaded.document.locate_errors():
        if experiment.transport.vacant:
            problem = f"found vacant nodes, but all nodes train in {invocation.verb}; remove `vacant`"
            raise ConfigError(problem, (*experiment.transport.path, "vacant"))
        if this is None:
            with check_before_launch(nproc, unsupervised, lab):
                steps = load_consensus_steps(None, log=log_consensus_step)
                prepare_all(experiment, resolve_methods(experiment), experiment.seeds[0], steps, check=check_on_ranks)
                check_cpu_limits(experiment.stragglers)
            folder = open_comparison_folder(out, experiment.name, continues)
            with lock_run_folder(folder):
                write_consensus_steps(steps, folder)
                launch_job(invocation, unsupervised, folder, lab)
        else:
            check_nproc(nproc, experiment, this)
            world = join_world(this, unsupervised, experiment_digest(experiment))
            folder = agree_on_run_folder(world.job, out, experiment.name, continues)
            with stay_in_node(world), lock_run_folder(folder) if reports_results(this) else nullcontext():
                work(world, folder)
            world.job.leave_store("left")
    return folder if reports_results(this) else None


def launch_job(invocation: Invocation, experiment: Experiment, folder: Path, lab: NetworkLab | None = None) -> None:
    """Run a command as the ranks of all nodes, on this machine or in a network lab, and return if all ranks succeed.

    A job with `survive` is started by `supervised.supervise_all` instead.

    Raises:
        JobFailedError: a rank failed.
    """
    from decentral.runtime.launch.launchers.torchrun import start_ranks

    size = experiment.nodes * count_node_ranks(experiment, None)
    start = partial(start_ranks, size) if lab is None else lab.start
    with provide_secret():
        outcome = start(invocation.list_arguments(folder), build_rank_variables(experiment))
    raise_on_failure(outcome, invocation, folder)


def launch_supervisors(invocation: Invocation, experiment: Experiment, folder: Path, lab: NetworkLab) -> None:
    """Run a command with `survive` on each host of a lab, as a user would by hand. Its first host prints the results.

    Raises:
        JobFailedError: the job failed.
    """
    with provide_secret():
        variables = {"OMP_NUM_THREADS": str(experiment.threads)}
        outcome = lab.start(invocation.list_arguments(folder), variables, survives=True)
    if outcome.code:
        raise JobFailedError(outcome.reason, outcome.code, outcome.is_reported)


def build_rank_variables(experiment: Experiment) -> dict[str, str]:
    """Return the environment variables for the ranks that this process starts."""
    return {STARTED_BY: str(os.getpid()), "OMP_NUM_THREADS": str(experiment.threads)}


def raise_on_failure(outcome: "JobOutcome", invocation: Invocation, folder: Path) -> None:
    """Raise JobFailedError if a job has failed."""
    if outcome.code == PreemptedError.exit_code:
        command = format_command(invocation.verb, invocation.file, invocation.overrides)
        raise JobFailedError(_describe_preemption(folder, command), outcome.code, is_reported=False)
    if outcome.code:
        raise JobFailedError(outcome.reason, outcome.code, outcome.is_reported)


def _describe_preemption(folder: Path, command: str) -> str:
    """Describe how to resume a job that SIGTERM ended; the launcher prints this once for all ranks."""
    from decentral.experiment.checkpoint.store import CheckpointStore

    if not (rounds := CheckpointStore(folder).list_rounds()):
        return "terminated by SIGTERM; there is no checkpoint to resume from"
    resume = shlex.join(["--resume", str(folder)])
    return f"terminated by SIGTERM; the newest checkpoint is from round {rounds[-1]}: resume with `{command} {resume}`"


def is_launched_by_decentral() -> bool:
    """Whether `decentral` itself started this rank, and so checks the input and reports errors for it."""
    return STARTED_BY in os.environ


def reports_results(this: LaunchedRank | None) -> bool:
    """Whether this process reports the job's results: it starts the ranks, or is rank 0 of another launcher."""
    return this is None or (this.rank == 0 and not is_launched_by_decentral())


def choose_log_callback(world: World) -> Callable[[str], None] | None:
    """Return the function that logs consensus steps on rank 0; None on other ranks, or if our launcher logs them."""
    return log_consensus_step if world.speaks_for_job and not is_launched_by_decentral() else None


def join_world(this: LaunchedRank, experiment: Experiment, digest: int) -> World:
    """Set up torch in this rank, join the job, and return the world of the rank and its counterparts in other nodes.

    Args:
        digest: the experiment's digest, by which the ranks check that they all run the same experiment.
    """
    import torch

    from decentral.experiment.tasks.precision import Precision

    if is_launched_by_decentral():
        end_with_parent(signal.SIGKILL if SUPERVISED_ALONE in os.environ else signal.SIGTERM)
    refuse_separate_jobs(this)
    torch.set_num_threads(experiment.threads)
    # Without a local rank the choice of a GPU has to wait until the ranks have met.
    device = None if find_local_rank() is None else select_own_device(experiment.device)
    Precision(experiment.precision).configure_matrix_products()
    for notice in (
        describe_shared_gpu(experiment.device, this.local_size),
        describe_unused_accelerator(experiment.device) if this.rank == 0 else None,
    ):
        if notice is not None:
            warnings.warn(notice, Notice, stacklevel=2)
    transport = experiment.transport
    count = count_node_ranks(experiment, this)
    with advise_if_left_over():
        nodes = experiment.nodes
        folder = experiment.folder
        settings = list_settings(experiment)
        job = World.join(this, transport, nodes, digest, device, folder, ranks_per_node=count, settings=settings)
    settle_local_rank(job)
    if device is None:
        job = job.with_device(select_own_device(experiment.device))
    job = replace(job, on_linked=log_links if job.rank == 0 else None)
    if experiment.ranks_per_node == 1:
        return job
    # A node's other ranks have to wait while its first rank evaluates.
    return form_nodes(job, experiment.ranks_per_node, this, is_patient=True)


@contextmanager
def stay_in_node(world: World) -> Iterator[None]:
    """Leave this rank's node after the context; under `survive`, an error within it ends the node's other ranks."""
    is_graceful = False
    try:
        yield
        is_graceful = True
    except PreemptedError:  # all ranks of the node raise this error
        is_graceful = True
        raise
    except BaseException as error:
        if world.transport.survive:
            from decentral.runtime.survival.leaving import report_own_trouble

            report_own_trouble(world, error)
        raise
    finally:
        world.leave_node(graceful=is_graceful)


@contextmanager
def advise_if_left_over() -> Iterator[None]:
    """Add advice to errors of the context, in case a launcher's variables are only left over from an earlier job."""
    try:
        yield
    except (ConfigError, MissingEnvironmentError, LostNeighborError) as error:
        if is_launched_by_decentral():
            raise
        raise build_error(f"{error}; or {advise_unset()}", error.exit_code) from error


def agree_on_run_folder(world: World, out: Path | None, name: str, continues: bool = False) -> Path:
    """Return the job's run folder, which rank 0 creates and broadcasts."""
    from decentral.experiment.results.run_folder import open_comparison_folder

    if is_launched_by_decentral():
        assert out is not None
        return out
    created = str(open_comparison_folder(out, name, continues)) if world.rank == 0 else ""
    folder = Path(world.broadcast_text("folder", created))
    folder.mkdir(parents=True, exist_ok=True)
    return folder
