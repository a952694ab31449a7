"""Chooses each method's settings before a comparison, by the trials that the experiment's `tune:` describes.

A trial is a run with one choice of settings. It is scored on training samples that are set aside, never on the test
set. `search.py` decides which settings to try.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter
from typing import Any

from decentral.config import Experiment, Tune
from decentral.config.resolved_methods import (
    ResolvedMethod,
    resolve_methods,
    with_common_learning_rate,
    with_learning_rate,
)
from decentral.errors import ConfigError, DivergedError, suggest_name
from decentral.experiment.comparison.budget import Budget
from decentral.experiment.comparison.finished_runs import FinishedRuns
from decentral.experiment.comparison.search import SEARCHED, Settings, list_options, search, try_grid
from decentral.experiment.preparation.fewer_nodes import keep_first_nodes
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare
from decentral.experiment.preparation.privacy_leaks import TUNING, has_budget
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.results.run_folder import MetricsWriter, method_folder_name
from decentral.experiment.results.summary import compute_medians, describe_metric, find_target
from decentral.experiment.results.tuning import HOPELESS, Candidate, TuningResult, TuningSetup
from decentral.experiment.tasks.task import Task, build_task
from decentral.runtime.planning.consensus_step import ConsensusSteps

Progress = Callable[[str, Evaluation | int], None]
"""Called as progress(name of the run, evaluation), and before each round as progress(name, completed rounds)."""

MIN_GAIN = 0.75
"""A trial is hopeless if its loss has fallen by less than this share of what the best trial's loss had fallen."""
SPARED_SHARE = 0.25
"""Share of a run, at its beginning and at its end, in which no trial is ended as hopeless."""


@dataclass(frozen=True, slots=True)
class TunedMethods:
    """The methods to compare, and how their settings were chosen.

    Attributes:
        methods: the methods with their chosen settings.
        setup: how the trials were made; None if the settings are those of the file.
        results: results of the trials, by the method's label.
    """

    methods: Sequence[ResolvedMethod]
    setup: TuningSetup | None = None
    results: Mapping[str, TuningResult] = field(default_factory=dict)


def build_trial_task(experiment: Experiment, seed: int | None = None) -> Task:
    """Build the task of the trials at a seed, by default the first, with training samples set aside as test samples.

    Raises:
        ConfigError: the experiment has no `tune:`, or no samples can be set aside.
    """
    section = _read_section(experiment)
    if seed is None:
        seed = _choose_seeds(section, experiment)[0]
    return build_task(experiment, seed, section.validation)


def check_tuning(experiment: Experiment) -> None:
    """Raise ConfigError if the trials cannot be made."""
    list_untuned_methods(experiment)
    build_trial_task(experiment)


def list_untuned_methods(experiment: Experiment) -> list[ResolvedMethod]:
    """List the methods from which trials begin, labeled without their learning rates.

    Raises:
        ConfigError: `tune:` is missing, or names a method or a setting that does not exist, or a method sets
            `epsilon`.
    """
    section = _read_section(experiment)
    resolved = resolve_methods(experiment)
    if any(map(has_budget, resolved)):
        raise TUNING.to_error()
    labels = [method.label for method in resolve_methods(with_common_learning_rate(experiment))]
    methods = {label: replace(method, label=label) for method, label in zip(resolved, labels, strict=True)}
    for label, keys in section.only.items():
        if label not in methods:
            raise ConfigError(f"found no method {label!r}{suggest_name(label, methods)}", (*section.path, "only"))
        if unknown := [key for key in keys if key not in _read_settings(methods[label])]:
            known = ", ".join(_read_settings(methods[label]))
            raise ConfigError(f"found {unknown[0]}; required for {label}: some of {known}", (*section.path, "only"))
    return [*methods.values()]


def tune(
    experiment: Experiment,
    candidates: Sequence[ResolvedMethod],
    finished: FinishedRuns,
    budget: Budget,
    steps: ConsensusSteps,
    progress: Progress,
    *,
    has_clock: bool = True,
) -> TunedMethods:
    """Make the trials of every method, each in `tune/METHOD/SETTINGS/seed-SEED`, and choose the best.

    The same experiment gives the same choice: trials are runs like any other, and all processes get node 0's results.

    Args:
        candidates: the methods with the settings from which their trials begin.
        finished: has the folder of the trials, and the results of those that need not be repeated.
        budget: performs the runs, and fits them into `budget_s`.
        has_clock: False in a simulation without virtual time, whose trials are compared by their rounds.

    Raises:
        ConfigError: the experiment has no `tune:`, or a method has an error.
        LostNeighborError: a rank failed.
    """
    section = _read_section(experiment)
    tunings = {}
    chosen = []
    seeds = _choose_seeds(section, experiment)
    trial_experiment = _build_trial_experiment(experiment, section)
    common_tasks = [build_trial_task(experiment, seed) for seed in seeds]
    for index, method in enumerate(candidates):
        tasks = common_tasks
        if method.nodes:  # the method uses only some of the experiment's nodes
            smaller_experiment = keep_first_nodes(experiment, method.nodes)
            tasks = [build_trial_task(smaller_experiment, seed) for seed in seeds]
        name = f"tune/{method_folder_name(index, method.label)}"
        trial = _Trials(trial_experiment, method, tasks, name, finished, budget, steps, progress, has_clock).run
        if section.trials:
            searched_keys = section.only.get(method.label, SEARCHED)
            start = {key: value for key, value in _read_settings(method).items() if key in searched_keys}
            result = search(trial, start, section.trials)
        else:
            result = try_grid(trial, sorted(set(section.lr or ())))
        tunings[method.label] = result
        chosen.append(apply_settings(method, {"lr": result.lr, **result.options}))
    setup = TuningSetup(
        seed=seeds[0],
        seeds=[*seeds],
        target=find_target(experiment),
        rounds=trial_experiment.rounds,
        trials=section.trials,
        training_samples=len(common_tasks[0].data.train_targets),
        validation_samples=len(common_tasks[0].data.test_targets),
    )
    return TunedMethods(chosen, setup, tunings)


@dataclass
class _Trials:
    """Makes the trials of one method, below the subfolder `name`; `tasks` has one task for each seed."""

    experiment: Experiment
    method: ResolvedMethod
    tasks: Sequence[Task]
    name: str
    finished: FinishedRuns
    budget: Budget
    steps: ConsensusSteps
    progress: Progress
    has_clock: bool

    def run(self, settings: Settings, best: Candidate | None) -> Candidate:
        """Run the method with the settings at each seed; a run that falls far behind `best` is ended early."""
        method = apply_settings(self.method, settings)
        runs = []
        options = {key: value for key, value in settings.items() if key != "lr"}
        for task in self.tasks:
            name = self._name_run(method.optimizer.lr, options, task.seed)
            try:
                prepared = prepare(self.experiment, method, task.seed, task, self.steps)
            except ConfigError as error:
                if best is None:  # these settings are the user's, not the search's
                    raise
                return Candidate(lr=method.optimizer.lr, options=options, accuracy=None, loss=None, failure=str(error))
            runs.append(self.finished.find_or_run(name, prepared, partial(self._perform, name, prepared, best)))
        candidate = _summarize_trials(method.optimizer.lr, runs, self.experiment, self.has_clock)
        return candidate.model_copy(update={"options": options})

    def _name_run(self, lr: float, options: Settings, seed: int) -> str:
        words = (f"{key}={value}" for key, value in options.items())
        return f"{self.name}/{','.join([f'lr={lr:g}', *words])}/seed-{seed}"

    def _perform(self, name: str, prepared: PreparedRun, best: Candidate | None) -> SeedResult:
        """Perform the run of one trial at one seed, in the subfolder `name`."""
        folder = self.finished.folder / name
        seed = prepared.task.seed
        self.finished.set_aside(name)
        folder.mkdir(parents=True, exist_ok=True)
        metrics = MetricsWriter(folder)
        title = f"tune {prepared.label} {folder.parent.name} seed={seed}"
        best_rows: list[Evaluation] = []
        if best is not None and best.failure is None and self.finished.writes:
            best_folder = self.finished.folder / self._name_run(best.lr, best.options, seed)
            best_rows = read_evaluations(best_folder / "metrics.jsonl")

        def observe(row: Evaluation) -> None:
            metrics(row)
            self.progress(title, row)
            if is_hopeless(row, best_rows, self.has_clock):
                raise DivergedError(HOPELESS)

        try:
            self.budget.run(self.budget.fit(prepared).report_rounds(partial(self.progress, title)), observe)
        except DivergedError as error:
            return prepared.summarize(folder.name, metrics.evaluations, error)
        return prepared.summarize(folder.name, metrics.evaluations)


def is_hopeless(row: Evaluation, best: Sequence[Evaluation], has_clock: bool = True) -> bool:
    """Whether a trial's test loss is far behind where the best trial's was after the same time.

    Args:
        row: the trial's latest evaluation.
        best: all evaluations of the best trial so far; empty if there is none.
        has_clock: whether time is measured in seconds, or else in rounds.
    """
    if not best:
        return False
    read_time = attrgetter("seconds" if has_clock else "round")
    now = read_time(row)
    duration = read_time(best[-1])
    if not SPARED_SHARE * duration <= now < (1 - SPARED_SHARE) * duration:
        return False
    initial_loss = best[0].test_loss
    rows_until_now = [best_row for best_row in best if read_time(best_row) <= now * 1.05]  # timings vary a little
    best_loss = rows_until_now[-1].test_loss
    if initial_loss is None or best_loss is None or best_loss >= initial_loss:
        return False
    return row.test_loss is None or initial_loss - row.test_loss < MIN_GAIN * (initial_loss - best_loss)


def _read_settings(method: ResolvedMethod) -> dict[str, Any]:
    """Return a method's learning rate, and its options that a search can change."""
    return {"lr": method.optimizer.lr, **list_options(method.algorithm, method.topology.name, method.optimizer.name)}


def apply_settings(method: ResolvedMethod, settings: Settings) -> ResolvedMethod:
    """Return a method with the learning rate and options of a trial."""
    algorithm = method.algorithm.model_copy(update={key: value for key, value in settings.items() if key != "lr"})
    optimizer = with_learning_rate(method.optimizer, settings.get("lr", method.optimizer.lr))
    return replace(method, algorithm=algorithm, optimizer=optimizer)


def _build_trial_experiment(experiment: Experiment, section: Tune) -> Experiment:
    """Return the experiment that the trials run; without a target, a grid's trials are evaluated only at their end."""
    rounds = experiment.rounds if experiment.budget_s else section.rounds or experiment.rounds
    every = rounds if find_target(experiment) is None and section.lr else min(experiment.evaluate_every, rounds)
    return experiment.model_copy(update={"rounds": rounds, "evaluate_every": every, "diagnostics": []})


def _read_section(experiment: Experiment) -> Tune:
    """Return the experiment's `tune:`; raise ConfigError if it is missing, or is a search with no cost to compare."""
    if (section := experiment.tune) is None:
        raise ConfigError("--tune found no `tune:` section; give it the grid, such as `tune: {lr: [0.01, 0.1, 1]}`")
    if section.trials and find_target(experiment) is None and experiment.budget_s is None:
        message = (
            "found neither a target nor budget_s, so a search would ignore the cost of communication; give one of them"
        )
        raise ConfigError(message, (*section.path, "trials"))
    return section


def _choose_seeds(section: Tune, experiment: Experiment) -> Sequence[int]:
    """Return the seeds of the trials; by default the two that follow the experiment's largest seed."""
    if section.seed is not None and section.seeds is not None:
        raise ConfigError("found seed and seeds; give one of them", section.path)
    if section.seed is not None:
        return [section.seed]
    return section.seeds or [(max(experiment.seeds) + offset) % 2**31 for offset in (1, 2)]


def _summarize_trials(lr: float, runs: Sequence[SeedResult], experiment: Experiment, has_clock: bool) -> Candidate:
    """Summarize the runs of one trial by their medians over the seeds."""
    metric = experiment.metric
    has_target = find_target(experiment) is not None
    medians = compute_medians(runs, describe_metric(metric))
    scores_worst_node = has_target and experiment.target_model == "every-node"
    score = medians["worst_node_accuracy" if scores_worst_node else "final_accuracy"]
    if metric is not None and (metric.target is not None or not has_target):
        score = medians["worst_node_metric" if scores_worst_node else "final_metric"]
        if score is not None and metric.better == "lower":
            score = -score
    if experiment.budget_s and not has_target and medians["final_test_loss"] is not None:
        score = -medians["final_test_loss"]
    return Candidate(
        lr=lr,
        accuracy=medians["final_accuracy"],
        loss=medians["final_test_loss"],
        failure=next((run.failure for run in runs if run.failure is not None), None),
        rounds_to_target=medians["rounds_to_target"],
        seconds_to_target=medians["seconds_to_target"] if has_clock and _read_section(experiment).trials else None,
        score=score,
    )
