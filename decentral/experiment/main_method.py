"""Run and record an experiment's own method at its first seed, on ranks or simulated: `train` and `simulate`."""

from dataclasses import replace
from functools import partial
from pathlib import Path

from decentral.config import Experiment
from decentral.experiment.checkpoint.policy import CheckpointPolicy
from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.compare import LogCallback, Recording, Runner, run_and_record, write_comparison
from decentral.experiment.consensus_steps import load_consensus_steps
from decentral.experiment.preparation import PreparedRun, prepare_main_method
from decentral.experiment.recorded_experiment import keep_table_rules
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.round_log import open_round_log
from decentral.experiment.results.run_folder import MetricsWriter, read_metrics
from decentral.experiment.resume import ResumePoint, build_checkpoint_policy, restore_run_folder, validate_checkpoint
from decentral.experiment.run import check_simulatable, experiment_digest, run_rank, simulate
from decentral.experiment.same_inputs import check_all_can_resume
from decentral.experiment.simulator_setup import clock_kind
from decentral.experiment.tracing.recording import TraceSettings
from decentral.experiment.tuning import Progress
from decentral.runtime.launch.world import World


def run_main_method(
    world: World,
    experiment: Experiment,
    recording: Recording,
    origin: ResumePoint | None = None,
    trace_rounds: int | None = None,
    log: LogCallback = None,
) -> Comparison:
    """Run the experiment's own method at its first seed, as one of the ranks.

    Args:
        origin: checkpoint that all ranks resume from; None starts from the beginning.
        log: called with a line about the method's consensus step, if it has one.

    Raises:
        ConfigError: bad input.
        DivergedError: a loss is not finite; the evaluations until then are kept.
        LostNeighborError: a rank failed.
        PreemptedError: SIGTERM ended the run.
    """
    folder, command = recording.folder, recording.command
    experiment = keep_table_rules(experiment, folder)
    prepared = prepare_main_method(experiment, load_consensus_steps(folder, world, log))
    policy = build_checkpoint_policy(folder, prepared, "wall", command, origin)
    if world.returns:
        trace_rounds = None  # the ranks compare their clocks only at the start
    elif policy and origin:
        check_all_can_resume(world, origin, prepared)
        policy = restore_run_folder(policy, origin, prepared, [world.rank], command)
    followed, tracing = recording.follow(prepared), TraceSettings(folder, trace_rounds) if trace_rounds else None
    if (log_round := open_round_log(world.rank)) is not None:
        followed = followed.report_rounds(log_round)
    perform = partial(run_rank, world, followed, 0, experiment_digest(experiment), policy=policy, tracing=tracing)
    return _record_main_method(recording, prepared, perform, policy)


def write_missing_comparison(folder: Path, command: str, prepared: PreparedRun) -> None:
    """Write the comparison of a run whose processes have ended, if the recording one failed before it wrote it."""
    result = prepared.summarize(".", read_metrics(folder / METRICS_FILE))
    write_comparison(Recording(folder, command, lambda *_: None), [prepared], {prepared.label: [result]})


def simulate_main_method(
    prepared: PreparedRun, folder: Path, command: str, progress: Progress, origin: ResumePoint | None = None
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
    recording = Recording(folder, command, progress, clock_kind(prepared.experiment))
    policy = build_checkpoint_policy(folder, prepared, recording.clock, command, origin)
    if policy and origin:
        validate_checkpoint(origin, prepared, range(prepared.nodes))
        policy = restore_run_folder(policy, origin, prepared, range(prepared.nodes), command)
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
        rows = read_metrics(path)
        writes = writes and [row.round for row in rows[-1:]] == [row.round for row in metrics.evaluations[-1:]]
        result = prepared.summarize(".", rows, diverged)
    recording = replace(recording, clock=clock, writes=writes)
    document = write_comparison(recording, [prepared], {prepared.label: [result]})
    if diverged is not None:
        raise diverged
    return document
