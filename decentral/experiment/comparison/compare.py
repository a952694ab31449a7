"""Compares methods: runs each method at each seed on the same processes, and writes `comparison.json`.

`compare_on_ranks` uses real processes, and `compare_simulated` the simulator. The order of the methods rotates from
seed to seed, so that a drift of the machine's speed affects all of them alike. Single runs are recorded by the same
functions, `run_and_record` and `write_comparison`.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Final

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.data.dataset import Data
from decentral.errors import DivergedError
from decentral.experiment.comparison.budget import Budget
from decentral.experiment.comparison.fingerprints import fingerprint_runs
from decentral.experiment.comparison.finished_runs import FinishedRuns
from decentral.experiment.comparison.networks import describe_compared_network
from decentral.experiment.comparison.recipes import read_recipe
from decentral.experiment.comparison.run_worlds import check_real_nodes, run_in_own_world
from decentral.experiment.comparison.tuning import Progress, TunedMethods, list_untuned_methods, tune
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.gradient_times import complete_clock
from decentral.experiment.preparation.graph_baselines import stands_for_ddp
from decentral.experiment.preparation.prepared_run import PreparedRun, check_transport_support, prepare_all
from decentral.experiment.preparation.privacy_leaks import refuse_further_runs
from decentral.experiment.preparation.simulator_setup import clock_kind
from decentral.experiment.preparation.sites import load_own_site
from decentral.experiment.preparation.stream_plans import add_plans
from decentral.experiment.results.comparison import COMPARISON_FILE, PARTIAL, ClockKind, Comparison, ScoreName
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.event_files import EventWriter
from decentral.experiment.results.inputs import Inputs
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.experiment.results.model_files import save_averaged_model, save_model
from decentral.experiment.results.recorded_encoding import save_encoding
from decentral.experiment.results.run_folder import (
    MetricsWriter,
    collect_versions,
    method_folder_name,
    read_network,
    summarize_topology,
    write_json,
    write_run_description,
)
from decentral.experiment.results.speedups import add_speedups, compare_with_best_baseline
from decentral.experiment.results.summary import describe_metric, find_target, summarize_method, topology_key
from decentral.experiment.results.throughput import has_unequal_speeds, remove_throughputs
from decentral.experiment.run import check_simulatable, experiment_digest, run_rank, simulate
from decentral.experiment.scoring.data_distribution import compute_data_distribution
from decentral.experiment.scoring.evaluation import EvaluationCallback
from decentral.experiment.scoring.privacy_budget import fit_to_budget
from decentral.experiment.scoring.privacy_claims import account_privacy, is_private, keep_ledger
from decentral.experiment.tracing.recording import TraceSettings
from decentral.runtime.averaged_model import TrainedModules
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.planning.method_loading import has_declared_bytes

Runner = Callable[[EvaluationCallback], TrainedModules]
"""Performs one run, reporting its evaluations; returns the trained modules of the nodes of this process."""

RunnerFactory = Callable[[PreparedRun, Path], Runner]
"""Called as make_runner(run, its folder); returns the `Runner` of that run."""
LogCallback = Callable[[str], None] | None
WHOLE: Final[slice] = slice(None)
"""The `share` of a process that does all the work."""


@dataclass(frozen=True)
class Recording:
    """Where and how the runs of a command are recorded.

    Args:
        command: command that reproduces the runs, for the report.
        progress: called with each evaluation, and before each round.
        writes: whether this process writes the comparison; one process does.
    """

    folder: Path
    command: str
    progress: Progress
    clock: ClockKind = "wall"
    writes: bool = True

    def follow(self, prepared: PreparedRun, name: str = ".", *, is_tuned: bool = False) -> PreparedRun:
        """Return the run, set to report its rounds to `progress`.

        A run with differential privacy also records its rounds in a ledger in the subfolder `name`.
        """
        followed = prepared.report_rounds(partial(self.progress, prepared.run_name))
        return keep_ledger(followed, self.folder / name, is_tuned=is_tuned) if self.writes else followed


def compare_on_ranks(
    world: World,
    experiment: Experiment,
    folder: Path,
    command: str,
    progress: Progress,
    trace_rounds: int | None = None,
    log: LogCallback = None,
    tuning: bool = False,
    checks_simulation: bool = False,
) -> Comparison:
    """Run every method at every seed, as one of the ranks; rank 0 writes the comparison into the folder.

    A run that diverges is recorded as such, and the others follow. A run whose result is already in the folder is
    not repeated.

    Args:
        command: command that reproduces the comparison, for the report.
        trace_rounds: rounds to keep of each run's timeline; None for no timelines.
        log: called with one line for each consensus step that a method uses.
        tuning: whether each method's settings are first chosen by the experiment's `tune:`.
        checks_simulation: whether the runs only check virtual time. A method then gets the rounds that fit into
            `budget_s` there, and a merge is timed only if it counts for a target.

    Raises:
        ConfigError: bad input, found before the first run of its seed.
        LostNeighborError: a rank failed.
    """
    refuse_further_runs([experiment])
    epochs = count()
    experiment = add_plans(experiment, resolve_methods(experiment), world)

    def run(prepared: PreparedRun, observe: EvaluationCallback, tracing: TraceSettings | None = None) -> TrainedModules:
        epoch = next(epochs)
        if not world.speaks_for_job:  # under `survive`, another node records while node 0 is left out
            observe = _ignore_evaluation
        digest = experiment_digest(experiment)
        train = partial(run_rank, prepared=prepared, epoch=epoch, run=digest, observe=observe, tracing=tracing)
        return run_in_own_world(world, prepared, epoch, train)

    def make_runner(prepared: PreparedRun, run_folder: Path) -> Runner:
        if checks_simulation and find_target(experiment) is None:
            prepared = replace(prepared, times_merge=False)
        return partial(run, prepared, tracing=TraceSettings(run_folder, trace_rounds) if trace_rounds else None)

    def simulate_pilot(prepared: PreparedRun, observe: EvaluationCallback) -> None:
        if prepared.method.algorithm.needs_real_processes:
            run(prepared, observe)
        elif world.speaks_for_job:
            with warnings.catch_warnings(action="ignore"):  # they would be about a simulation
                simulate(prepared, observe)

    consensus_steps = load_consensus_steps(folder, world, log)
    chosen = TunedMethods(resolve_methods(experiment))
    data = load_own_site(experiment, world)
    is_steady = checks_simulation and experiment.clock is not None and experiment.clock.is_steady
    budget = Budget(simulate_pilot if checks_simulation else run, world.job.broadcast_text, is_steady)
    meet = partial(world.job.meet, call="the start of a run of a comparison", patience_s=inf)
    finished = FinishedRuns(folder, repr(read_network()), world.speaks_for_job, world.job.broadcast_text, meet)
    if tuning:
        # Prepare all methods once, to refuse bad input before any trial.
        with warnings.catch_warnings(action="ignore"):  # they would be about settings that the trials replace
            prepare_all(experiment, chosen.methods, experiment.seeds[0], consensus_steps, data, check_on_ranks)
        chosen = tune(experiment, list_untuned_methods(experiment), finished, budget, consensus_steps, progress)
    recording = Recording(folder, command, progress, writes=world.speaks_for_job)
    return _compare_methods(
        experiment, recording, chosen, make_runner, consensus_steps, budget, finished, check_on_ranks, data
    )


def _ignore_evaluation(_: Evaluation) -> None:
    """Record nothing."""


def check_on_ranks(prepared: PreparedRun) -> None:
    """Raise ConfigError unless real processes can run a method of a comparison."""
    check_real_nodes(prepared)
    check_transport_support(prepared)


def compare_simulated(
    experiment: Experiment,
    folder: Path,
    command: str,
    progress: Progress,
    tuning: bool = False,
    candidates: Sequence[ResolvedMethod] | None = None,
    share: slice = WHOLE,
) -> Comparison:
    """Run every method but DDP at every seed in the simulator, and write the comparison into the folder.

    Args:
        tuning: whether each method's settings are first chosen by the experiment's `tune:`.
        candidates: methods to run; by default those of the experiment.
        share: the seeds that this process runs, with one of each method. A later call for all finds their results.

    Raises:
        ConfigError: bad input, found before the first run of its seed.
    """
    refuse_further_runs([experiment])
    consensus_steps = load_consensus_steps(folder)
    experiment = add_plans(experiment, resolve_methods(experiment))
    chosen = TunedMethods(candidates or select_simulatable(resolve_methods(experiment)))
    clock = complete_clock(experiment)
    finished = FinishedRuns(folder, "simulated")
    budget = Budget(simulate, is_steady=clock is not None and clock.is_steady)
    if tuning:
        labels = {method.label for method in candidates or ()}
        untuned = select_simulatable(list_untuned_methods(experiment))
        untuned = [method for method in untuned if not labels or method.label in labels]
        trials = experiment.model_copy(update={"vectorize": experiment.vectorize is not False})
        chosen = tune(trials, untuned, finished, budget, consensus_steps, progress, has_clock=clock is not None)

    def make_runner(prepared: PreparedRun, run_folder: Path) -> Runner:
        return partial(simulate, prepared, folder=run_folder)

    recording = Recording(folder, command, progress, clock_kind(experiment))
    return _compare_methods(
        experiment, recording, chosen, make_runner, consensus_steps, budget, finished, check_simulatable, share=share
    )


def select_simulatable(candidates: Sequence[ResolvedMethod]) -> list[ResolvedMethod]:
    """Return the methods that the simulator can run: all but DDP."""
    return [method for method in candidates if not method.algorithm.needs_real_processes]


def _compare_methods(
    experiment: Experiment,
    recording: Recording,
    chosen: TunedMethods,
    make_runner: RunnerFactory,
    consensus_steps: ConsensusSteps,
    budget: Budget,
    finished: FinishedRuns,
    check: Callable[[PreparedRun], None],
    data: Data | None = None,
    share: slice = WHOLE,
) -> Comparison:
    """Run the chosen methods at every seed, and write the comparison after each seed, in case the command is ended.

    Args:
        check: raises ConfigError for a run that cannot be performed here.
        data: this node's data, if it has already been loaded.
        share: the seeds to run. A part's comparison is not written.
    """
    methods = chosen.methods
    results: dict[str, list[SeedResult]] = {method.label: [] for method in methods}
    summary = recording if share == WHOLE else replace(recording, writes=False)

    def prepare_first(run: PreparedRun) -> PreparedRun:
        """Times can depend on the seed, but the rounds must not depend on where a share or a resume begins."""
        seed = experiment.seeds[0]
        return run if run.task.seed == seed else prepare_all(experiment, [run.method], seed, consensus_steps, data)[0]

    def perform(name: str, prepared: PreparedRun) -> SeedResult:
        folder = recording.folder / name
        timed = budget.fit(prepared, prepare_first)
        fitted = fit_to_budget(timed, folder, 0, finished.writes, finished.broadcast, recording.folder)
        finished.set_aside(name)
        runner = make_runner(recording.follow(fitted, name, is_tuned=prepared.label in chosen.results), folder)
        metrics = MetricsWriter(folder)
        result, diverged = run_and_record(recording, name, fitted, runner, metrics)
        if fitted.survives and diverged is None and not fitted.reaches_end(metrics.evaluations):
            return fitted.summarize(name, metrics.evaluations, f"{PARTIAL}: the other nodes finished without node 0")
        return result

    for seed_index, seed in [*enumerate(experiment.seeds)][share]:
        prepared_runs = prepare_all(experiment, methods, seed, consensus_steps, data, check)
        numbered = [
            (index, prepared)
            for index, prepared in enumerate(prepared_runs)
            if seed_index < prepared.method.count_seeds(experiment.seeds)
        ]
        first = seed_index % max(len(numbered), 1)
        for index, prepared in numbered[first:] + numbered[:first]:
            name = f"{method_folder_name(index, prepared.label)}/seed-{seed}"
            results[prepared.label].append(finished.find_or_run(name, prepared, partial(perform, name, prepared)))
        document = write_comparison(summary, prepared_runs, results, chosen, finished.fingerprint(prepared_runs))
    return document


def run_and_record(
    recording: Recording, name: str, prepared: PreparedRun, perform: Runner, metrics: MetricsWriter | None = None
) -> tuple[SeedResult, DivergedError | None]:
    """Perform one run, and record it in the subfolder `name` of the recording's folder.

    The process of the first living node writes the description and the metrics, and each process its nodes' models.

    Returns:
        The run's result, and the error with which it diverged; None if it did not.
    """
    folder = recording.folder / name
    diverged = None
    folder.mkdir(parents=True, exist_ok=True)
    metrics = metrics or MetricsWriter(folder)
    experiment = prepared.experiment
    metric = experiment.metric.name.rpartition(":")[2] if experiment.metric else ""
    events = EventWriter(folder, metric) if experiment.tensorboard else None

    def observe(row: Evaluation) -> None:
        if row.round == 0:
            describe_run(folder, prepared)
        save_encoding(folder, prepared.task.data.encoding)
        metrics(row)
        if events is not None:
            events.write(metrics.evaluations)
        recording.progress(prepared.run_name, row)

    measured: dict[str, object] = {}
    try:
        trained = perform(observe)
        measured = {"transport": trained.transport, "cpu_wait": trained.cpu_wait}
        for node, module in trained.items():
            save_model(folder, node, module)
        if trained.averaged_model is not None:
            save_averaged_model(folder, trained.averaged_model)
    except DivergedError as error:
        diverged = error
    finally:
        if events is not None:
            events.close()
    result = prepared.summarize(name, metrics.evaluations, diverged)
    return result.model_copy(update=measured), diverged


def describe_run(folder: Path, prepared: PreparedRun) -> None:
    """Write what a run depends on: its settings, its graph and its data."""
    experiment = prepared.experiment
    write_run_description(folder, experiment, prepared.method, prepared.task.seed, prepared.experiment_topology)
    if not is_private(prepared):  # the file has exact counts of each node's classes
        distribution = compute_data_distribution(prepared.task, experiment)
        write_json(folder / "data.json", distribution.model_dump(mode="json"))
    save_encoding(folder, prepared.task.data.encoding)


def write_comparison(
    recording: Recording,
    prepared: Sequence[PreparedRun],
    results: Mapping[str, Sequence[SeedResult]],
    chosen: TunedMethods | None = None,
    inputs: Inputs | None = None,
) -> Comparison:
    """Build the comparison of some runs, and write it into the folder if the recording `writes`.

    Args:
        prepared: one run of each method, at any seed.
        results: the results at all seeds so far, by the method's label.
        chosen: the outcome of tuning; None for a single run, which has neither tuning nor a budget.
        inputs: the fingerprints from before the runs; by default the present ones.
    """
    experiment = prepared[0].experiment
    clock = recording.clock
    metric = describe_metric(experiment.metric)
    tunings = chosen.results if chosen else {}
    network = describe_compared_network(prepared, clock)

    def list_baseline_runs(algorithm: str) -> list[SeedResult]:
        baselines = [run.method for run in prepared if run.method.baseline and run.method.nodes != 1]
        names = {
            method.label: "ddp" if stands_for_ddp(method.algorithm) else method.algorithm.name for method in baselines
        }
        labels = [label for label, name in names.items() if name == algorithm]
        return [result for label in labels for result in results[label]]

    def summarize(method_run: PreparedRun) -> MethodResult:
        runs: Sequence[SeedResult] = results[method_run.label]
        if clock == "none":
            runs = remove_throughputs(runs)
        else:
            runs = add_speedups(runs, list_baseline_runs("allreduce"), list_baseline_runs("ddp"))
        return summarize_method(
            method_run.method,
            runs,
            metric,
            stands_for_ddp=stands_for_ddp(method_run.method.algorithm),
            pairs=network.pairs.get(method_run.label),
            nodes=method_run.method.nodes,
            recipe=read_recipe(method_run),
            notes=method_run.notes,
            has_declared_bytes=has_declared_bytes(method_run.algorithm),
            consensus_step=method_run.consensus_step,
            tuning=tunings.get(method_run.label),
            steps_per_round=method_run.steps_per_round,
            staleness_counts=method_run.algorithm.staleness_counts,
            privacy=account_privacy(method_run, recording.folder, runs, is_tuned=method_run.label in tunings),
        )

    graphs = {
        topology_key(run.method): run.experiment_topology for run in prepared if run.experiment_topology is not None
    }
    task = prepared[0].task
    budget_s = experiment.budget_s if chosen else None
    score: ScoreName = "test_loss" if task.data.classes is None else "accuracy"
    if experiment.metric is not None and experiment.metric.target is not None:
        score = "metric"
    methods = [summarize(method_run) for method_run in prepared]
    document = Comparison(
        experiment=experiment.name,
        command=recording.command,
        clock=clock,
        nodes=experiment.nodes,
        rounds=experiment.rounds,
        seeds=sorted({run.seed for runs in results.values() for run in runs}),
        score=score,
        target=find_target(experiment),
        target_model=experiment.target_model,
        budget_s=budget_s,
        metric=metric,
        evaluate_every=None if prepared[0].is_timed or budget_s else experiment.evaluate_every,
        parameters=task.parameter_count,
        models=len(task.initial_models),
        # A digest of the data would let someone who knows all rows but one test guesses of that row.
        versions=collect_versions() | ({} if any(map(is_private, prepared)) else dict(task.data.versions)),
        inputs=dict(inputs or fingerprint_runs(prepared)),
        network=network.network,
        links=network.links,
        tuned=chosen.setup if chosen else None,
        unequal=has_unequal_speeds(experiment, clock),
        topologies={key: summarize_topology(topology) for key, topology in graphs.items()},
        methods=methods if clock == "none" else compare_with_best_baseline(methods),
    )
    if recording.writes:
        write_json(recording.folder / COMPARISON_FILE, document.model_dump(mode="json"))
    return document
