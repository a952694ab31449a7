"""Evaluate sites, which are nodes with test samples of their own.

Each site scores the run's model on its test samples. At the end of a run with baselines, each site also trains and
scores a model alone, which shows what the site has gained by training together with the others.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import nan
from time import perf_counter
from typing import Any

import torch
from torch import nn

from decentral.algorithms.distillation.alone import Alone
from decentral.data.dataset import Data
from decentral.data.site_scale import isolate_site
from decentral.errors import DivergedError
from decentral.experiment.loops.loop import TrainingSchedule, train
from decentral.experiment.loops.simulated_nodes import SimulatedNodes
from decentral.experiment.preparation.local_settings.unused_parameters import skip_unused_parameters
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.comparison import Scores, SiteResult
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.tasks.scoring import TIMEOUT_FACTOR, Score, score
from decentral.experiment.tasks.task import Task
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.lockstep import LockstepDriver


class SiteEvaluator:
    """Evaluates the sites that a driver hosts. Only scores are sent to other processes, never samples."""

    def __init__(self, prepared: PreparedRun, driver: Driver) -> None:
        self._prepared = prepared
        self._task = prepared.task
        self._driver = driver
        algorithm = prepared.algorithm
        self.rounds = prepared.experiment.rounds
        # A private method's epsilon would not cover the exact scores of a model that is trained without noise.
        is_compared = algorithm.communicates and not algorithm.is_private
        self._trains_alone = is_compared and bool(prepared.experiment.baselines)

    def score(self, module: nn.Module, node: int) -> Score:
        """Score a model on the test samples of a hosted node."""
        task = self._task.for_node(node)
        return _score_on(module, task.data.select_site(node), task)

    def gather(self, together: Mapping[int, Score], rounds: int | None) -> dict[str, Any]:
        """Return the fields of an evaluation that come from all sites; all nodes call this together.

        Args:
            together: score of the run's model at each hosted node.
            rounds: at the last evaluation, the number of rounds for which each node trains alone; else None.
        """
        began = perf_counter()
        hosted_rows = {}  # three numbers for the run's model, then three for the model trained alone
        for node, result in together.items():
            alone = self._train_alone(node, rounds) if rounds and self._trains_alone else None
            hosted_rows[node] = [*_list_numbers(result), *_list_numbers(alone)]
        rows = self._driver.gather(hosted_rows, TIMEOUT_FACTOR * (perf_counter() - began))
        living = self._driver.living_nodes
        sites = [
            SiteResult(
                name=site.name,
                samples=len(shard),
                test_samples=len(site.test),
                together=_to_scores(row[:3]) if node in living else None,
                alone=_to_scores(row[3:]) if node in living else None,
            )
            for node, (site, shard, row) in enumerate(zip(self._task.data.sites, self._task.shards, rows, strict=True))
        ]
        # The scores of the whole run are the sites' scores, weighted by their numbers of test samples.
        total = sum(sites[node].test_samples for node in living)
        means = [sum(rows[node][k] * sites[node].test_samples for node in living) / total for k in range(3)]
        return {"sites": sites, **dict(zip(Scores.model_fields, map(to_finite, means), strict=True))}

    def _train_alone(self, node: int, rounds: int) -> Score | None:
        """Train a node without communication, in this process, and score its model; None if the training diverges."""
        prepared = self._prepared
        task = _isolate(self._task.for_node(node), node)
        algorithm = skip_unused_parameters(Alone(local=prepared.optimizer_factory), task)
        objective = task.build_objective(node)
        peer = replace(prepared.plan, algorithm=algorithm, topology=None, nodes=1).build_peer(0, task.layout, 1.0)
        hosted = SimulatedNodes(algorithm, LockstepDriver([objective.gradient]), {0: peer}, {0: objective})
        try:
            models = train(hosted, task.initial_vector(), TrainingSchedule(rounds, rounds), lambda *_: None, None)
        except DivergedError:
            return None
        test_data = task.data.select_site(node) if task.data.sites else task.data
        return _score_on(objective.deploy(models[0]), test_data, task)


def _isolate(task: Task, node: int) -> Task:
    """Return the task with a site's table scaled by the site's own statistics, in place of those of all sites."""
    if task.data.encoding is None:
        return task
    shards = list(task.shards)
    shards[node] = torch.arange(len(shards[node]), device="cpu")
    return replace(task, data=isolate_site(task.data, task.shards[node], node), shards=tuple(shards))


def _score_on(module: nn.Module, data: Data, task: Task) -> Score:
    return score(module, data.with_test_samples_on(task.device), task.metric, task.pass_size)


def _list_numbers(result: Score | None) -> list[float]:
    """Return the numbers of a score in the order of the fields of `Scores`; NaNs for None."""
    return [nan] * 3 if result is None else [result.accuracy, result.loss, result.metric]


def _to_scores(numbers: Sequence[float]) -> Scores | None:
    fields = dict(zip(Scores.model_fields, map(to_finite, numbers), strict=True))
    return None if fields["test_loss"] is None else Scores(**fields)
