"""Evaluate runs that have no averaged model, for example because the nodes' models differ in shape.

Where `evaluation.py` reports a score of the averaged model, this module reports the mean of the nodes' own scores.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from time import perf_counter

import torch
from torch import Tensor

from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.scoring.diagnostics import summarize_accuracies
from decentral.experiment.scoring.evaluation import EvaluationCallback, ShareFunction, score_node
from decentral.experiment.scoring.site_evaluation import SiteEvaluator
from decentral.experiment.tasks.objective import Objective
from decentral.experiment.tasks.scoring import TIMEOUT_FACTOR, Score
from decentral.experiment.tasks.task import Task
from decentral.runtime.drivers.driver import Driver


class NodeEvaluator:
    """Evaluates each node's own model; all processes call their evaluators together.

    Args:
        objectives: the objective of each hosted node, which holds the node's module.
        observe: receives each evaluation, in the process that hosts node 0.
        diagnostics: with `predictions`, the nodes' disagreement with their majority vote is measured.
        sites: evaluator of the nodes' own test samples; None if the nodes have none.
        share: passes each evaluation on from node 0 to all processes.
    """

    def __init__(
        self,
        task: Task,
        driver: Driver,
        objectives: Mapping[int, Objective],
        observe: EvaluationCallback,
        diagnostics: Collection[str] = (),
        sites: SiteEvaluator | None = None,
        share: ShareFunction | None = None,
    ) -> None:
        self._task = task
        self._data = task.data.with_test_samples_on(task.device)
        self._driver = driver
        self._objectives = objectives
        self._observe = observe
        self._votes = "predictions" in diagnostics and task.data.classes is not None and sites is None
        self._sites = sites
        self._share = share

    def __call__(self, round: int, seconds: float, models: Mapping[int, Tensor], losses: Mapping[int, Tensor]) -> None:
        """Evaluate the hosted models `(d_i,)` after `round` rounds and `seconds` of training."""
        began = perf_counter()
        scores = {node: self._score(node, x) for node, x in models.items()}
        hosted_rows = {}
        for node, score in scores.items():
            loss = self._data.loss_scale * losses[node].item() if node in losses else math.nan
            sent = float(self._driver.bytes_sent[node])
            hosted_rows[node] = [score.loss, score.accuracy, score.metric, loss, seconds, sent]
        # A node with a small model has to wait for the node with the largest model.
        ratio = self._task.parameter_count / max(len(x) for x in models.values())
        patience_s = TIMEOUT_FACTOR * ratio * (perf_counter() - began)
        rows = self._driver.gather(hosted_rows, patience_s)
        disagreement = self._measure_disagreement(scores) if self._votes else None
        site_fields: dict[str, object] = {}
        if self._sites:
            is_last = round == self._sites.rounds
            site_fields = self._sites.gather(scores, round if is_last else None)
        if 0 in models:
            self._observe(self._summarize(round, rows, disagreement).model_copy(update=site_fields))
        # All nodes wait for node 0 here, so that its recording does not count as training time.
        if self._share:
            self._share(patience_s)
        else:
            self._driver.gather({node: [0.0] for node in models}, patience_s)

    def _score(self, node: int, x: Tensor) -> Score:
        module = self._objectives[node].deploy(x)
        task = self._task.for_node(node)
        return score_node(module, task, node, replace(self._data, loss=task.data.loss), self._votes)

    def _measure_disagreement(self, scores: Mapping[int, Score]) -> float:
        """Return the fraction of the nodes' test predictions that differ from the majority vote on their sample."""
        rows = self._driver.gather({node: score.predictions.cpu().double().tolist() for node, score in scores.items()})
        predictions = torch.tensor(rows, device="cpu")
        return (predictions != predictions.mode(0).values).double().mean().item()

    def _summarize(self, round: int, rows: list[list[float]], disagreement: float | None) -> Evaluation:
        test_losses, accuracies, metrics, losses, seconds, sent = zip(*rows, strict=True)
        has_classes = self._data.classes is not None
        return Evaluation(
            round=round,
            seconds=max(seconds),
            loss=_average(losses),
            test_loss=_average(test_losses),
            accuracy=_average(accuracies),
            node_accuracy=[*accuracies] if has_classes else None,
            node_test_loss=[to_finite(value) for value in test_losses],
            consensus_distance=None,
            distance_to_optimum=None,
            bytes_sent=[int(count) for count in sent],
            accuracy_spread=summarize_accuracies([*accuracies]) if has_classes else None,
            disagreement=disagreement,
            metric=_average(metrics),
            node_metric=None if self._task.metric is None else [to_finite(value) for value in metrics],
            has_averaged_model=False,
        )


def _average(values: Sequence[float]) -> float | None:
    return to_finite(sum(values) / len(values))
