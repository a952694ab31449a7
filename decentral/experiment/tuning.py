"""Choose each method's learning rate from the grid of `tune:`, by the rounds to the target on samples set aside."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from decentral.config import Experiment, Tune
from decentral.config.resolved_methods import ResolvedMethod, with_learning_rate
from decentral.errors import ConfigError, DivergedError
from decentral.experiment.evaluation import EvaluationCallback
from decentral.experiment.preparation import PreparedRun, prepare
from decentral.experiment.results.comparison import Evaluation, SeedResult
from decentral.experiment.results.run_folder import MetricsWriter, method_folder_name
from decentral.experiment.results.summary import compute_medians, describe_metric, find_target
from decentral.experiment.results.tuning import Candidate, TuningResult, TuningSetup
from decentral.experiment.training.task import Task, build_task
from decentral.runtime.planning.consensus_step import ConsensusSteps

TrialRunner = Callable[[PreparedRun, EvaluationCallback], object]
"""Performs one run, reporting its evaluations."""

BroadcastFunction = Callable[[str, str], str]
"""Called as broadcast(key, own); returns the value of node 0's process on all ranks: `own` if there is one process."""

Progress = Callable[[str, Evaluation | int], None]
"""Called as progress(name of the run, evaluation), and before each round as progress(name, completed rounds)."""


@dataclass(frozen=True, slots=True)
class TunedMethods:
    """Methods to compare.

    Attributes:
        methods: methods with the learning rates that they use.
        setup: settings of the trials; None if the learning rates are those of the file.
        results: results of the trials, by label.
    """

    methods: Sequence[ResolvedMethod]
    setup: TuningSetup | None = None
    results: Mapping[str, TuningResult] = field(default_factory=dict)


def build_trial_task(experiment: Experiment, seed: int | None = None) -> Task:
    """Build the task of the trials at a seed, by default the first, with training samples set aside as test samples.

    Raises:
        ConfigError: the experiment has no grid, or no samples can be set aside.
    """
    section = _grid_of(experiment)
    return build_task(experiment, _seeds_of(section, experiment)[0] if seed is None else seed, section.validation)


def tune(
    experiment: Experiment,
    candidates: Sequence[ResolvedMethod],
    folder: Path,
    trial: TrialRunner,
    steps: ConsensusSteps,
    progress: Progress,
    broadcast: BroadcastFunction = lambda _key, own: own,
) -> TunedMethods:
    """Run every method with every learning rate of the grid, and choose the best for each.

    The same experiment gives the same choice: trials are runs like any other, and node 0's process chooses for all.

    Args:
        candidates: methods, labeled without their learning rates.
        folder: folder for the metrics of each trial, in `tune/METHOD/lr=RATE/seed-SEED`.

    Raises:
        ConfigError: the experiment has no grid, or a method has an error.
        LostNeighborError: a rank failed.
    """
    section = _grid_of(experiment)
    tasks = [build_trial_task(experiment, seed) for seed in _seeds_of(section, experiment)]
    trials = _build_trial_experiment(experiment, section)
    tunings: dict[str, TuningResult] = {}
    for index, method in enumerate(candidates):
        found = []
        for lr in sorted(set(section.lr)):
            at_rate = replace(method, optimizer=with_learning_rate(method.optimizer, lr))
            trial_folder = folder / "tune" / method_folder_name(index, method.label) / f"lr={lr:g}"
            runs = [
                _run_trial(prepare(trials, at_rate, task.seed, task, steps), trial_folder, trial, progress)
                for task in tasks
            ]
            found.append(_summarize_trials(lr, runs, trials))
        own = select_learning_rate(found).model_dump_json()
        tunings[method.label] = TuningResult.model_validate_json(broadcast(f"tune/{index}", own))
    chosen = [replace(m, optimizer=with_learning_rate(m.optimizer, tunings[m.label].lr)) for m in candidates]
    data = tasks[0].data
    setup = TuningSetup(
        seed=tasks[0].seed,
        seeds=[task.seed for task in tasks],
        target=find_target(experiment),
        rounds=trials.rounds,
        training_samples=len(data.train_targets),
        validation_samples=len(data.test_targets),
    )
    return TunedMethods(chosen, setup, tunings)


def select_learning_rate(candidates: Sequence[Candidate]) -> TuningResult:
    """Select the best of one method's candidates, which ascend by learning rate.

    The fewest rounds to the target win, then the highest score, then the lowest loss, then the lowest rate. Candidates
    that ended early lose to all others; if all did, the lowest rate wins.
    """

    def rank(candidate: Candidate) -> tuple[bool, float, float, float]:
        rounds = math.inf if candidate.rounds_to_target is None else candidate.rounds_to_target
        score = candidate.accuracy if candidate.score is None else candidate.score
        loss = math.inf if candidate.loss is None else candidate.loss
        return candidate.failure is not None, rounds, math.inf if score is None else -score, loss

    best = min(candidates, key=rank)
    edge = "lowest" if best is candidates[0] else "highest" if best is candidates[-1] else None
    return TuningResult(lr=best.lr, edge=edge, candidates=list(candidates))


def _build_trial_experiment(experiment: Experiment, section: Tune) -> Experiment:
    """Return the experiment of the trials, which are evaluated only at their end if there is no target to reach."""
    rounds = section.rounds or experiment.rounds
    every = rounds if find_target(experiment) is None else min(experiment.evaluate_every, rounds)
    return experiment.model_copy(update={"rounds": rounds, "evaluate_every": every, "diagnostics": []})


def _grid_of(experiment: Experiment) -> Tune:
    if experiment.tune is None:
        raise ConfigError("--tune found no `tune:` section; give it the grid, such as `tune: {lr: [0.01, 0.1, 1]}`")
    return experiment.tune


def _seeds_of(section: Tune, experiment: Experiment) -> Sequence[int]:
    if section.seed is not None and section.seeds is not None:
        raise ConfigError("found seed and seeds; give one of them", section.path)
    if section.seed is not None:
        return [section.seed]
    first, *others = experiment.seeds
    return section.seeds or [first, others[0] if others else first + 1]


def _run_trial(prepared: PreparedRun, folder: Path, trial: TrialRunner, progress: Progress) -> SeedResult:
    """Perform one trial and summarize it; only node 0's process has its evaluations."""
    seed, lr = prepared.task.seed, prepared.method.optimizer.lr
    run_folder = folder / f"seed-{seed}"
    run_folder.mkdir(parents=True, exist_ok=True)
    metrics, name = MetricsWriter(run_folder), f"tune {prepared.label} lr={lr:g} seed={seed}"

    def observe(row: Evaluation) -> None:
        metrics(row)
        progress(name, row)

    try:
        trial(prepared.report_rounds(partial(progress, name)), observe)
    except DivergedError as error:
        return prepared.summarize(run_folder.name, metrics.evaluations, error)
    return prepared.summarize(run_folder.name, metrics.evaluations)


def _summarize_trials(lr: float, runs: Sequence[SeedResult], experiment: Experiment) -> Candidate:
    metric, has_target = experiment.metric, find_target(experiment) is not None
    found = compute_medians(runs, describe_metric(metric))
    score = found["worst_node_accuracy" if has_target else "final_accuracy"]
    if metric is not None and (metric.target is not None or not has_target):
        score = found["worst_node_metric" if has_target else "final_metric"]
        score = -score if score is not None and metric.better == "lower" else score
    return Candidate(
        lr=lr,
        accuracy=found["final_accuracy"],
        loss=found["final_test_loss"],
        failure=next((run.failure for run in runs if run.failure is not None), None),
        rounds_to_target=found["rounds_to_target"],
        score=score,
    )
