"""Run and record an experiment's own method at its first seed, on ranks or simulated: `train` and `simulate`."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from decentral.config import Experiment
from decentral.experiment.checkpoint.policy import CheckpointPolicy
from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.compare import LogCallback, Recording, Runner, run_and_record, write_comparison
from decentral.experiment.consensus_steps import load_consensus_steps
from decentral.experiment.preparation import PreparedRun, check_simulatable, prepare_main_method
from decentral.experiment.recorded_experiment import keep_table_rules
from decentral.experiment.results.comparison import (
    Comparison,
)
from decentral.experiment.results.round_log import open_round_log
from decentral.experiment.results.run_folder import (
    MetricsWriter,
    read_metrics,
)
from decentral.experiment.results.summary import summarize_run
from decentral.experiment.resume import ResumePoint, build_checkpoint_policy, restore_run_folder, validate_checkpoint
from decentral.experiment.run import experiment_digest, run_rank, simulate
from decentral.experiment.same_inputs import check_all_can_resume
from decentral.experiment.simulator_setup import clock_kind
from decentral.experiment.tracing.recording import TraceSettings
from decentral.experiment.tuning import Progress
from decentral.runtime.launch.world import World


def run_main_method(
    world: World,
    recording: Recording,
    origin: ResumePoint | None = None,
    trace_rounds: int | None = None,
    log: LogCallback = None,
    on_store_lost: LogCallback = None,
) -> Comparison:
    """Run the experiment's own method at its first seed, as one of the ranks.

    Args:
        origin: checkpoint that all ranks resume from; None starts from the beginning.
        log: called with a line about the method's consensus step, if it has one.
        on_store_lost: called with a message if the run goes on without evaluations because it lost the store.

    Raises:
        ConfigError: bad input.
        DivergedError: a loss is not finite; the evaluations until then are kept.
        LostNeighborError: a rank failed.
        PreemptedError: SIGTERM ended the run.
    """
    recording = replace(recording, experiment=keep_table_rules(recording.experiment, recording.folder))
    experiment, folder, command = recording.experiment, recording.folder, recording.command
    prepared = prepare_main_method(experiment, load_consensus_steps(folder, world, log))
    policy = build_checkpoint_policy(folder, experiment, prepared, "wall", command, origin)
    if world.returns:
        trace_rounds = None  # the ranks compare their clocks only at the start
    elif policy and origin:
        check_all_can_resume(world, origin, experiment, prepared)
        policy = restore_run_folder(policy, origin, experiment, prepared, [world.rank], command)
    followed, tracing = recording.follow(prepared), TraceSettings(folder, trace_rounds) if trace_rounds else None
    if (log_round := open_round_log(world.rank)) is not None:
        followed = _log_rounds(followed, log_round)
    perform = partial(
        run_rank,
        world,
        followed,
        0,
        experiment_digest(experiment),
        policy=policy,
        tracing=tracing,
        on_store_lost=on_store_lost,
    )
    return _record_main_method(recording, prepared, perform, policy)


def _log_rounds(prepared: PreparedRun, log_round: Callable[[int], None]) -> PreparedRun:
    """Return the run, with each round logged as it begins."""
    on_round = prepared.training_schedule.on_round

    def begin(round: int) -> None:
        log_round(round)
        on_round(round)

    return prepared.report_rounds(begin)


def write_missing_comparison(folder: Path, experiment: Experiment, command: str, prepared: PreparedRun) -> Comparison:
    """Write the comparison of a run whose processes have ended, if the recording one failed before it wrote it."""
    rows, steps = read_metrics(folder / METRICS_FILE), prepared.steps_per_round
    result = summarize_run(prepared.task.seed, ".", rows, experiment.target, None, steps, experiment.metric)
    recording = Recording(folder, experiment, command, lambda *_: None)
    return write_comparison(recording, [prepared], {prepared.label: [result]})


def simulate_main_method(
    prepared: PreparedRun,
    experiment: Experiment,
    folder: Path,
    command: str,
    progress: Progress,
    origin: ResumePoint | None = None,
) -> Comparison:
    """Run one method in the simulator.

    Args:
        origin: checkpoint to resume from; None starts from the beginning.

    Raises:
        ConfigError: the method runs on real processes only, or the checkpoint cannot be resumed.
        DivergedError: a loss is not finite; the evaluations until then are kept.
        PreemptedError: SIGTERM ended the run.
    """
    check_simulatable(prepared)
    recording = Recording(folder, experiment, command, progress, clock_kind(experiment))
    policy = build_checkpoint_policy(folder, experiment, prepared, recording.clock, command, origin)
    if policy and origin:
        validate_checkpoint(origin, experiment, prepared, range(prepared.nodes))
        policy = restore_run_folder(policy, origin, experiment, prepared, range(prepared.nodes), command)
    perform = partial(simulate, recording.follow(prepared), policy=policy, folder=folder)
    return _record_main_method(recording, prepared, perform, policy)


def _record_main_method(
    recording: Recording, prepared: PreparedRun, perform: Runner, policy: CheckpointPolicy | None
) -> Comparison:
    earlier = policy.restored.evaluations if policy and policy.restored else ()
    metrics = MetricsWriter(recording.folder, earlier)
    result, diverged = run_and_record(recording, ".", prepared, perform, metrics)
    clock = policy.manifest.clock if policy else recording.clock
    writes = recording.writes or metrics.has_recorded
    if prepared.survives and (path := recording.folder / METRICS_FILE).exists():
        # Nodes may have taken turns at recording. The file has all evaluations, and the last to record sums them up.
        rows, experiment = read_metrics(path), recording.experiment
        writes = writes and [row.round for row in rows[-1:]] == [row.round for row in metrics.evaluations[-1:]]
        failure, steps = str(diverged) if diverged else None, prepared.steps_per_round
        result = summarize_run(prepared.task.seed, ".", rows, experiment.target, failure, steps, experiment.metric)
    recording = replace(recording, clock=clock, writes=writes)
    document = write_comparison(recording, [prepared], {prepared.label: [result]})
    if diverged is not None:
        raise diverged
    return document
