"""Choose each method's settings by the trials of `tune:`, on samples that are set aside."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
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
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.results.run_folder import MetricsWriter, method_folder_name
from decentral.experiment.results.summary import compute_medians, describe_metric, find_target
from decentral.experiment.results.tuning import HOPELESS, Candidate, TuningResult, TuningSetup
from decentral.experiment.setup.fewer_nodes import keep_first_nodes
from decentral.experiment.setup.preparation import PreparedRun, prepare
from decentral.experiment.training.task import Task, build_task
from decentral.runtime.planning.consensus_step import ConsensusSteps

Progress = Callable[[str, Evaluation | int], None]
"""Called as progress(name of the run, evaluation), and before each round as progress(name, completed rounds)."""

LEAST_GAIN, EARLIEST = 0.75, 0.25
"""A trial is hopeless if its loss has fallen less than that share of the best one's, after that share of the run."""


@dataclass(frozen=True, slots=True)
class TunedMethods:
    """Methods to compare.

    Attributes:
        methods: methods with the settings that they use.
        setup: settings of the trials; None if the settings are those of the file.
        results: results of the trials, by label.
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
    return build_task(experiment, _seeds_of(section, experiment)[0] if seed is None else seed, section.validation)


def check_tuning(experiment: Experiment) -> None:
    """Raise ConfigError if the trials cannot be made."""
    list_untuned_methods(experiment)
    build_trial_task(experiment)


def list_untuned_methods(experiment: Experiment) -> list[ResolvedMethod]:
    """List the methods from which trials begin, labeled without their learning rates.

    Raises:
        ConfigError: `tune:` is missing, or names a method or a setting that there is not.
    """
    section = _read_section(experiment)
    own = resolve_methods(experiment)
    labeled = resolve_methods(with_common_learning_rate(experiment))
    methods = {each.label: replace(method, label=each.label) for method, each in zip(own, labeled, strict=True)}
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
) -> TunedMethods:
    """Make the trials of every method, each in `tune/METHOD/SETTINGS/seed-SEED`, and choose the best.

    The same experiment gives the same choice: trials are runs like any other, and all processes get node 0's results.

    Args:
        budget: performs the runs.

    Raises:
        ConfigError: the experiment has no `tune:`, or a method has an error.
        LostNeighborError: a rank failed.
    """
    section = _read_section(experiment)
    tunings = {}
    seeds = _seeds_of(section, experiment)
    trials = _build_trial_experiment(experiment, section)
    common = [build_trial_task(experiment, seed) for seed in seeds]
    for index, method in enumerate(candidates):
        fewer = method.nodes and keep_first_nodes(experiment, method.nodes)
        tasks = [build_trial_task(fewer, seed) for seed in seeds] if fewer else common
        name = f"tune/{method_folder_name(index, method.label)}"
        trial = _Trials(trials, method, tasks, name, finished, budget, steps, progress).run
        start = {
            key: value
            for key, value in _read_settings(method).items()
            if key in section.only.get(method.label, SEARCHED)
        }
        found = (
            search(trial, start, section.trials) if section.trials else try_grid(trial, sorted({*(section.lr or ())}))
        )
        tunings[method.label] = found
    chosen = [
        apply_settings(each, {"lr": tunings[each.label].lr, **tunings[each.label].options}) for each in candidates
    ]
    setup = TuningSetup(
        seed=seeds[0],
        seeds=[*seeds],
        target=find_target(experiment),
        rounds=trials.rounds,
        trials=section.trials,
        training_samples=len(common[0].data.train_targets),
        validation_samples=len(common[0].data.test_targets),
    )
    return TunedMethods(chosen, setup, tunings)


@dataclass
class _Trials:
    """The trials of one method, in the folder `name`."""

    experiment: Experiment
    method: ResolvedMethod
    tasks: Sequence[Task]
    name: str
    finished: FinishedRuns
    budget: Budget
    steps: ConsensusSteps
    progress: Progress

    def run(self, settings: Settings, best: Candidate | None) -> Candidate:
        """Try some settings at each seed."""
        method = apply_settings(self.method, settings)
        runs = []
        options = {key: value for key, value in settings.items() if key != "lr"}
        for task in self.tasks:
            name = self._name_run(method.optimizer.lr, options, task.seed)
            try:
                prepared = prepare(self.experiment, method, task.seed, task, self.steps)
            except ConfigError as error:
                if best is None:  # the user's own settings
                    raise
                return Candidate(lr=method.optimizer.lr, options=options, accuracy=None, loss=None, failure=str(error))
            runs.append(self.finished.find_or_run(name, prepared, partial(self._perform, name, prepared, best)))
        return _summarize_trials(method.optimizer.lr, runs, self.experiment).model_copy(update={"options": options})

    def _name_run(self, lr: float, options: Settings, seed: int) -> str:
        words = (f"{key}={value}" for key, value in options.items())
        return f"{self.name}/{','.join([f'lr={lr:g}', *words])}/seed-{seed}"

    def _perform(self, name: str, prepared: PreparedRun, best: Candidate | None) -> SeedResult:
        folder = self.finished.folder / name
        seed = prepared.task.seed
        folder.mkdir(parents=True, exist_ok=True)
        metrics = MetricsWriter(folder)
        title = f"tune {prepared.label} {folder.parent.name} seed={seed}"
        rival: list[Evaluation] = []
        if best is not None and best.failure is None and self.finished.writes:
            rival = read_evaluations(
                self.finished.folder / self._name_run(best.lr, best.options, seed) / "metrics.jsonl"
            )

        def observe(row: Evaluation) -> None:
            metrics(row)
            self.progress(title, row)
            if is_hopeless(row, rival):
                raise DivergedError(HOPELESS)

        try:
            self.budget.run(self.budget.fit(prepared).report_rounds(partial(self.progress, title)), observe)
        except DivergedError as error:
            return prepared.summarize(folder.name, metrics.evaluations, error)
        return prepared.summarize(folder.name, metrics.evaluations)


def is_hopeless(row: Evaluation, best: Sequence[Evaluation]) -> bool:
    """Whether a trial is far behind where the best one was at the same time, if there is one."""
    if not best or not EARLIEST * best[-1].seconds <= row.seconds < (1 - EARLIEST) * best[-1].seconds:
        return False
    first = best[0].test_loss
    then = [each for each in best if each.seconds <= row.seconds * 1.05][-1].test_loss
    if first is None or then is None or then >= first:
        return False
    return row.test_loss is None or first - row.test_loss < LEAST_GAIN * (first - then)


def _read_settings(method: ResolvedMethod) -> dict[str, Any]:
    """Return those of a method's settings that a search can move."""
    return {"lr": method.optimizer.lr, **list_options(method.algorithm, method.topology.name, method.optimizer.name)}


def apply_settings(method: ResolvedMethod, settings: Settings) -> ResolvedMethod:
    """Return a method with the learning rate and options of a trial."""
    algorithm = method.algorithm.model_copy(update={key: value for key, value in settings.items() if key != "lr"})
    optimizer = with_learning_rate(method.optimizer, settings.get("lr", method.optimizer.lr))
    return replace(method, algorithm=algorithm, optimizer=optimizer)


def _build_trial_experiment(experiment: Experiment, section: Tune) -> Experiment:
    """Return the experiment of the trials; those of a grid are evaluated only at their end if there is no target."""
    rounds = experiment.rounds if experiment.budget_s else section.rounds or experiment.rounds
    every = rounds if find_target(experiment) is None and section.lr else min(experiment.evaluate_every, rounds)
    return experiment.model_copy(update={"rounds": rounds, "evaluate_every": every, "diagnostics": []})


def _read_section(experiment: Experiment) -> Tune:
    if (section := experiment.tune) is None:
        raise ConfigError("--tune found no `tune:` section; give it the grid, such as `tune: {lr: [0.01, 0.1, 1]}`")
    if section.trials and find_target(experiment) is None and experiment.budget_s is None:
        found = "found neither a target nor budget_s, so a search would not see what messages cost; give one of them"
        raise ConfigError(found, (*section.path, "trials"))
    return section


def _seeds_of(section: Tune, experiment: Experiment) -> Sequence[int]:
    if section.seed is not None and section.seeds is not None:
        raise ConfigError("found seed and seeds; give one of them", section.path)
    if section.seed is not None:
        return [section.seed]
    return section.seeds or [(max(experiment.seeds) + more) % 2**31 for more in (1, 2)]


def _summarize_trials(lr: float, runs: Sequence[SeedResult], experiment: Experiment) -> Candidate:
    metric = experiment.metric
    has_target = find_target(experiment) is not None
    found = compute_medians(runs, describe_metric(metric))
    is_worst = has_target and experiment.target_model == "every-node"
    score = found["worst_node_accuracy" if is_worst else "final_accuracy"]
    if metric is not None and (metric.target is not None or not has_target):
        score = found["worst_node_metric" if is_worst else "final_metric"]
        score = -score if score is not None and metric.better == "lower" else score
    if experiment.budget_s and not has_target and found["final_test_loss"] is not None:
        score = -found["final_test_loss"]
    return Candidate(
        lr=lr,
        accuracy=found["final_accuracy"],
        loss=found["final_test_loss"],
        failure=next((run.failure for run in runs if run.failure is not None), None),
        rounds_to_target=found["rounds_to_target"],
        seconds_to_target=found["seconds_to_target"] if experiment.tune and experiment.tune.trials else None,
        score=score,
    )
