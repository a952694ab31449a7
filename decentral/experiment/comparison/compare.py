"""Compare methods: run each at each seed on the same processes, one after the other, and write one document.

Each seed begins with the next method, so that a drift of the machine's speed affects all methods alike.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.data.dataset import Data
from decentral.errors import DivergedError
from decentral.experiment.comparison.budget import Budget
from decentral.experiment.comparison.finished_runs import FinishedRuns
from decentral.experiment.comparison.tuning import Progress, TunedMethods, list_untuned_methods, tune
from decentral.experiment.results.comparison import COMPARISON_FILE, ClockKind, Comparison, ScoreName
from decentral.experiment.results.conditions import Network
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.event_files import EventWriter
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.experiment.results.recorded_encoding import save_encoding
from decentral.experiment.results.run_folder import (
    MetricsWriter,
    collect_versions,
    method_folder_name,
    read_network,
    save_averaged_model,
    save_model,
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
from decentral.experiment.scoring.privacy_claims import account_privacy, is_private, keep_ledger
from decentral.experiment.setup.consensus_steps import load_consensus_steps
from decentral.experiment.setup.preparation import PreparedRun, check_transport_support, prepare_all
from decentral.experiment.setup.simulator_setup import clock_kind
from decentral.experiment.setup.sites import load_own_site
from decentral.experiment.setup.stragglers import add_stragglers
from decentral.experiment.setup.stream_plans import add_plans
from decentral.experiment.tracing.recording import TraceSettings
from decentral.runtime.averaged_model import TrainedModules
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusSteps

Runner = Callable[[EvaluationCallback], TrainedModules]
"""Performs one run, reporting its evaluations; returns the trained modules of the nodes of this process."""

RunnerFactory = Callable[[PreparedRun, Path], Runner]
LogCallback = Callable[[str], None] | None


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

    def follow(self, prepared: PreparedRun, name: str = ".") -> PreparedRun:
        """Return the run, with its rounds reported to `progress`, and if private to the ledger of the folder `name`."""
        followed = prepared.report_rounds(partial(self.progress, prepared.run_name))
        return keep_ledger(followed, self.folder / name) if self.writes else followed


def compare_on_ranks(
    world: World,
    experiment: Experiment,
    folder: Path,
    command: str,
    progress: Progress,
    trace_rounds: int | None = None,
    log: LogCallback = None,
    tuning: bool = False,
) -> Comparison:
    """Run every method at every seed, as one of the ranks; rank 0 writes the comparison into the folder.

    A run that diverges is recorded as such, and the others follow. One that the folder has is not repeated.

    Args:
        command: command that reproduces the comparison, for the report.
        trace_rounds: rounds to keep of each run's timeline; None for no timelines.
        log: called with one line for each consensus step that a method uses.
        tuning: whether each method's settings are first chosen by the experiment's `tune:`.

    Raises:
        ConfigError: bad input, found before the first run of its seed.
        LostNeighborError: a rank failed.
    """
    epochs = count()
    experiment = add_plans(experiment, resolve_methods(experiment), world)

    def perform(method: PreparedRun, run_folder: Path) -> Runner:
        tracing = TraceSettings(run_folder, trace_rounds) if trace_rounds else None
        return partial(run_rank, world, method, next(epochs), experiment_digest(experiment), tracing=tracing)

    def trial(method: PreparedRun, observe: EvaluationCallback) -> object:
        return run_rank(world, method, next(epochs), experiment_digest(experiment), observe)

    steps = load_consensus_steps(folder, world, log)
    chosen = TunedMethods(resolve_methods(experiment))
    data = load_own_site(experiment, world)
    budget = Budget(trial, world.broadcast_text)
    finished = FinishedRuns(folder, repr(read_network()), world.rank == 0, world.broadcast_text)
    check = partial(check_transport_support, transport=world.transport)
    if tuning:
        with warnings.catch_warnings(action="ignore"):  # of settings that the trials replace
            prepare_all(experiment, chosen.methods, experiment.seeds[0], steps, data, check)  # refuses before any trial
        chosen = tune(experiment, list_untuned_methods(experiment), finished, budget, steps, progress)
    recording = Recording(folder, command, progress, writes=world.rank == 0)
    return _compare_methods(experiment, recording, chosen, perform, steps, budget, finished, check, data)


def compare_simulated(
    experiment: Experiment,
    folder: Path,
    command: str,
    progress: Progress,
    tuning: bool = False,
    candidates: Sequence[ResolvedMethod] | None = None,
) -> Comparison:
    """Run every method but DDP at every seed in the simulator, and write the comparison into the folder.

    Args:
        tuning: whether each method's settings are first chosen by the experiment's `tune:`.
        candidates: methods to run; by default those of the experiment.

    Raises:
        ConfigError: bad input, found before the first run of its seed.
    """
    steps = load_consensus_steps(folder)
    experiment = add_plans(experiment, resolve_methods(experiment))
    chosen = TunedMethods(candidates or select_simulatable(resolve_methods(experiment)))
    clock = add_stragglers(experiment)
    finished = FinishedRuns(folder, "simulated")
    budget = Budget(simulate, is_steady=clock is not None and clock.is_steady)
    if tuning:
        untuned = select_simulatable(list_untuned_methods(experiment))
        chosen = tune(experiment, untuned, finished, budget, steps, progress)

    def perform(method: PreparedRun, run_folder: Path) -> Runner:
        return partial(simulate, method, folder=run_folder)

    recording = Recording(folder, command, progress, clock_kind(experiment))
    return _compare_methods(experiment, recording, chosen, perform, steps, budget, finished, check_simulatable)


def select_simulatable(candidates: Sequence[ResolvedMethod]) -> list[ResolvedMethod]:
    """Return the methods that have simulated nodes: all but DDP."""
    return [method for method in candidates if method.algorithm.name != "ddp"]


def _compare_methods(
    experiment: Experiment,
    recording: Recording,
    chosen: TunedMethods,
    perform: RunnerFactory,
    steps: ConsensusSteps,
    budget: Budget,
    finished: FinishedRuns,
    check: Callable[[PreparedRun], None],
    data: Data | None = None,
) -> Comparison:
    results: dict[str, list[SeedResult]] = {method.label: [] for method in chosen.methods}

    def run(name: str, method: PreparedRun) -> SeedResult:
        method = budget.fit(method)
        return run_and_record(
            recording, name, method, perform(recording.follow(method, name), recording.folder / name)
        )[0]

    for turn, seed in enumerate(experiment.seeds):
        prepared = prepare_all(experiment, chosen.methods, seed, steps, data, check)
        order = list(enumerate(prepared))
        for index, method in order[turn % len(order) :] + order[: turn % len(order)]:
            name = f"{method_folder_name(index, method.label)}/seed-{seed}"
            results[method.label].append(finished.find_or_run(name, method, partial(run, name, method)))
        document = write_comparison(recording, prepared, results, chosen)  # also for a comparison that ends early
    return document


def run_and_record(
    recording: Recording, name: str, prepared: PreparedRun, perform: Runner, metrics: MetricsWriter | None = None
) -> tuple[SeedResult, DivergedError | None]:
    """Perform one run and record it in the folder `name` below the recording's.

    The process of the first living node writes the description and the metrics, and each process its nodes' models.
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

    transport = None
    try:
        trained = perform(observe)
        transport = trained.transport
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
    return result.model_copy(update={"transport": transport}), diverged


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
) -> Comparison:
    """Build the comparison of some runs, and write it into the folder if the recording `writes`."""
    experiment = prepared[0].experiment
    clock = recording.clock
    metric = describe_metric(experiment.metric)

    def runs_of(name: str) -> list[SeedResult]:
        baselines = [one.label for one in prepared if one.method.baseline and one.method.algorithm.name == name]
        return [run for label in baselines for run in results[label]]

    def result(one: PreparedRun) -> MethodResult:
        runs: Sequence[SeedResult] = results[one.label]
        timed = clock != "none"
        runs = add_speedups(runs, runs_of("allreduce"), runs_of("ddp")) if timed else remove_throughputs(runs)
        return summarize_method(
            one.method,
            runs,
            metric,
            consensus_step=one.consensus_step,
            tuning=tunings.get(one.label),
            steps_per_round=one.steps_per_round,
            staleness_counts=one.algorithm.staleness_counts if one.algorithm else None,
            privacy=account_privacy(one, recording.folder, runs, is_tuned=one.label in tunings),
        )

    graphs = {
        topology_key(one.method): one.experiment_topology for one in prepared if one.experiment_topology is not None
    }
    first = prepared[0].task
    tunings = chosen.results if chosen else {}
    score: ScoreName = "test_loss" if first.data.classes is None else "accuracy"
    if experiment.metric is not None and experiment.metric.target is not None:
        score = "metric"
    methods = [result(one) for one in prepared]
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
        budget_s=experiment.budget_s if chosen else None,
        metric=metric,
        evaluate_every=None if prepared[0].is_timed or (chosen and experiment.budget_s) else experiment.evaluate_every,
        parameters=first.parameter_count,
        models=len(first.initial_models),
        versions={**collect_versions(), **first.data.versions},
        network=_find_network(experiment) if clock == "wall" else None,
        tuned=chosen and chosen.setup,
        unequal=has_unequal_speeds(experiment, clock),
        topologies={key: summarize_topology(topology) for key, topology in graphs.items()},
        methods=methods if clock == "none" else compare_with_best_baseline(methods),
    )
    if recording.writes:
        write_json(recording.folder / COMPARISON_FILE, document.model_dump(mode="json"))
    return document


def _find_network(experiment: Experiment) -> Network | None:
    if (section := experiment.transport.emulate) is None:
        return read_network()
    return Network.of_emulated(section.read(experiment.nodes, experiment.folder))
