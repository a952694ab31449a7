"""Run an experiment's main method at its first seed, and record the run in its folder.

The main method is the experiment's own `algorithm`, without the methods that it is compared with. `decentral train`
runs it on real processes, and `decentral simulate` in the simulator. `run.py` does the training.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from decentral.config import Experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import LostNeighborError
from decentral.experiment.checkpoint.policy import CheckpointPolicy
from decentral.experiment.checkpoint.recovery import Recovery
from decentral.experiment.checkpoint.resume import (
    ResumePoint,
    build_checkpoint_policy,
    restore_run_folder,
    validate_checkpoint,
)
from decentral.experiment.checkpoint.store import METRICS_FILE, Manifest
from decentral.experiment.comparison.compare import (
    LogCallback,
    Recording,
    Runner,
    describe_run,
    run_and_record,
    write_comparison,
)
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.preparation.simulator_setup import clock_kind
from decentral.experiment.preparation.sites import load_own_site
from decentral.experiment.preparation.stream_plans import add_plans, keep_plan
from decentral.experiment.results.comparison import COMPARISON_FILE, PARTIAL, Comparison
from decentral.experiment.results.recorded_experiment import keep_earlier_rules
from decentral.experiment.results.round_log import open_round_log
from decentral.experiment.results.run_folder import MetricsWriter, format_metrics, locate_model, read_metrics
from decentral.experiment.results.shared_record import SharedMetricsWriter
from decentral.experiment.run import check_simulatable, experiment_digest, run_rank, simulate
from decentral.experiment.scoring.privacy_budget import fit_to_budget
from decentral.experiment.tracing.recording import TraceSettings
from decentral.runtime.drivers.rank import RankDriver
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
        trace_rounds: how many of the last rounds to keep on a timeline; None for no timeline.
        log: called with a line about the method's consensus step, if it has one.

    Raises:
        ConfigError: bad input.
        DivergedError: a loss is not finite; the evaluations until then are kept.
        LostNeighborError: a rank failed.
        PreemptedError: SIGTERM ended the run.
    """
    folder = recording.folder
    command = recording.command
    experiment = keep_plan(keep_earlier_rules(experiment, folder), folder if origin else None)
    prepared = _prepare_on_ranks(world, experiment, folder, log)
    experiment = prepared.experiment
    policy = build_checkpoint_policy(folder, prepared, "wall", command, origin)
    first_round = origin.round if origin and recording.writes else 0  # only the ledger's keeper needs it
    prepared = fit_to_budget(prepared, folder, first_round, recording.writes, world.broadcast_text)
    if world.returns:
        # This process joins a running job, so its state comes from a neighbor and not from the checkpoint.
        origin = None
        trace_rounds = None  # a timeline needs the ranks to compare their clocks, which they do only at the start
    followed = recording.follow(prepared)
    tracing = TraceSettings(folder, trace_rounds) if trace_rounds else None
    if (log_round := open_round_log(world.rank)) is not None:
        followed = followed.report_rounds(log_round)
    is_shared = prepared.survives or not world.one_machine
    shared = SharedMetricsWriter(folder, prepared.is_asynchronous) if is_shared else None
    record = _Record(recording, prepared, shared or MetricsWriter(folder))
    if shared and not origin:
        describe_run(folder, prepared)

    def resume(driver: RankDriver) -> CheckpointPolicy:
        assert policy is not None
        assert origin is not None
        patience_s = world.transport.connect_timeout_s
        manifest = Recovery(driver, origin, prepared, patience_s).recover()
        restored = record.restore(policy, manifest, [world.rank])
        # Wait until all ranks have restored the folder, so that no rank removes what another writes from now on.
        driver.gather({world.rank: [0.0]}, patience_s)
        return restored

    share = shared.share if shared else None
    on_linked = resume if origin else None
    digest = experiment_digest(experiment)
    try:
        return record.run(
            lambda observe: run_rank(world, followed, 0, digest, observe, policy, tracing, share, on_linked, folder)
        )
    except LostNeighborError as error:
        if not prepared.survives and locate_model(folder, world.rank).exists():
            error.args = (f"{error}; the trained models are in {folder}, and `decentral export` averages them",)
        raise


def follow_main_method(world: World, experiment: Experiment, folder: Path) -> None:
    """Train as a further rank of a node, and write no record; raises as `run_main_method` does.

    The node's first rank is in `run_main_method`, and writes everything.
    """
    prepared = _prepare_on_ranks(world, keep_earlier_rules(experiment, folder), folder, None)
    run_rank(world, prepared, 0, experiment_digest(prepared.experiment), lambda _: None)


def _prepare_on_ranks(world: World, experiment: Experiment, folder: Path, log: LogCallback) -> PreparedRun:
    """Prepare the main method, with a plan for its streams if it needs a plan; all ranks call this together."""
    experiment = add_plans(experiment, resolve_methods(experiment)[:1], world)
    return prepare_main_method(experiment, load_consensus_steps(folder, world, log), load_own_site(experiment, world))


def write_missing_comparison(folder: Path, command: str, prepared: PreparedRun, host: str = "") -> None:
    """Write the comparison of a run from its recorded evaluations, unless the folder already has a comparison.

    Call this when a run has ended without any of the ranks that write to this disk. If the evaluations stop before the
    end of the run, the comparison is marked as partial.

    Args:
        host: name of a host on which a node has trained to the end; empty if no such host is known.
    """
    rows = read_metrics(folder / METRICS_FILE) if (folder / METRICS_FILE).exists() else []
    failure = None
    if not prepared.reaches_end(rows):
        found = f"its evaluations end with round {rows[-1].round}" if rows else "it has no evaluation"
        rest = f"a node on {host} finished training" if host else "check the hosts whose nodes continued"
        failure = f"{PARTIAL}: {found}; {rest}"
    if not (folder / COMPARISON_FILE).exists():
        results = {prepared.label: [prepared.summarize(".", rows, failure)]}
        write_comparison(Recording(folder, command, lambda *_: None), [prepared], results)


def simulate_main_method(
    prepared: PreparedRun, folder: Path, command: str, progress: Progress, origin: ResumePoint | None = None
) -> Comparison:
    """Run one method in the simulator, and record the run in `folder`.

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
    nodes = range(prepared.nodes)
    manifest = validate_checkpoint(origin, prepared, nodes) if origin else None
    prepared = fit_to_budget(prepared, folder, manifest.round if manifest else 0)
    record = _Record(recording, prepared, MetricsWriter(folder))
    if policy and manifest:
        policy = record.restore(policy, manifest, nodes)
    return record.run(partial(simulate, recording.follow(prepared), policy=policy, folder=folder))


@dataclass
class _Record:
    """Writes one process's record of the run: the evaluations as they come, and the comparison at the end."""

    recording: Recording
    prepared: PreparedRun
    metrics: MetricsWriter

    @property
    def _is_shared(self) -> bool:
        """Whether every rank writes the record, as when the run survives failures or spans several hosts."""
        return isinstance(self.metrics, SharedMetricsWriter)

    def restore(self, policy: CheckpointPolicy, manifest: Manifest, hosted: Sequence[int]) -> CheckpointPolicy:
        """Cut the run's folder back to the checkpoint of `manifest`, and return the policy that resumes from there."""
        policy = restore_run_folder(policy, manifest, self.prepared, hosted, self.recording.command)
        assert policy.restored is not None
        self.recording = replace(self.recording, clock=policy.manifest.clock)
        if self._is_shared:
            describe_run(self.recording.folder, self.prepared)
        if self._is_shared or self.recording.writes:
            self.metrics.write(format_metrics(policy.restored.evaluations))
        return policy

    def run(self, perform: Runner) -> Comparison:
        """Perform the run, and write its comparison. A DivergedError is raised only after the comparison is written."""
        result, diverged = run_and_record(self.recording, ".", self.prepared, perform, self.metrics)
        recording = self.recording
        prepared = self.prepared
        if self._is_shared and diverged is None:
            is_complete = not prepared.survives or prepared.reaches_end(self.metrics.evaluations)
            recording = replace(recording, writes=is_complete)
            if not is_complete:
                write_missing_comparison(recording.folder, recording.command, prepared)
        document = write_comparison(recording, [prepared], {prepared.label: [result]})
        if diverged is not None:
            raise diverged
        return document
