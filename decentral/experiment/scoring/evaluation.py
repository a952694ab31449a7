"""Evaluate the nodes' models and their average between rounds, outside the training time.

Every process has an `Evaluator`, and the training loop calls them all together. Each scores the nodes that its process
hosts, and the driver gathers the numbers. One process, the recorder, makes an `Evaluation` of them. It is the one that
hosts the first living node. A run that has no averaged model is evaluated by `NodeEvaluator` instead.

The merge is the last average of the models, made with few bits for each number (see `runtime.merge`). For streaming it
is a part of the method. Other methods may make one only to record what it costs, and are scored on the usual average.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from time import perf_counter
from typing import TypeVar

import torch
from torch import Tensor, nn

from decentral.data.dataset import Data
from decentral.experiment.loops.loop import TrainingSchedule
from decentral.experiment.preparation.local_settings.weight_matching import build_matching, is_matched
from decentral.experiment.results.comparison import (
    AsynchronousProgress,
    ControlStatistics,
    Evaluation,
    MergeCost,
    TokenLocation,
)
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.scoring.diagnostics import (
    build_consensus_bound,
    compute_gradient,
    draw_fixed_sample,
    gradient_diversity,
    summarize_accuracies,
)
from decentral.experiment.scoring.sharpness import measure_sharpness
from decentral.experiment.scoring.site_evaluation import SiteEvaluator
from decentral.experiment.scoring.training_objective import ObjectiveMeter
from decentral.experiment.tasks.objective import Objective
from decentral.experiment.tasks.running_statistics import StatisticsEstimator
from decentral.experiment.tasks.scoring import TIMEOUT_FACTOR, Score, score
from decentral.experiment.tasks.task import Task
from decentral.interface.absence import average_losses, read_loss
from decentral.interface.double_precision import squared_norm
from decentral.patches.ddp_internals import read_ignored_names
from decentral.runtime.averaged_model import StateDict, average_vectors, keep_state_dict, load_buffers
from decentral.runtime.common_buffers import list_copied, list_statistics, merge_buffers
from decentral.runtime.drivers.driver import Driver, Simulator
from decentral.runtime.matched_models import match_models
from decentral.runtime.merge import merge_models
from decentral.runtime.pieces import split_large
from decentral.topology.topology import Topology

T = TypeVar("T")

EvaluationCallback = Callable[[Evaluation], None]
"""Receives each evaluation, in the process that hosts the first living node: node 0 unless it has failed.

An evaluation may be delivered twice, if the recording process fails before the others learn of the delivery.
"""

ShareFunction = Callable[[float], None]
"""Passes an evaluation on to all processes, which call it together with the extra seconds to wait for the recorder."""


class Evaluator:
    """Evaluates all nodes of a run, through the driver's `mean` and `gather`.

    With `weight_matching`, the average and all distances are computed from the matched models.

    Args:
        modules: modules of the hosted nodes, whose buffers (running statistics) are used with their models.
        observe: receives each evaluation in the recorder.
        diagnostics: additional measurements, from `config.Experiment.diagnostics`.
        topology: graph whose edges the diagnostic `edges` uses.
        schedule: schedule of the run; the final averaged model is kept only if a schedule is given.
        hub: hub node, which trains nothing; its buffers are the mean of the other nodes' buffers.
        estimator: recomputes running statistics where the modules' buffers do not fit the evaluated model.

    Attributes:
        averaged_model: the final averaged model, in the recorder, or in all processes if `share` is set. It is None if
            this process hosts all nodes, and the plain mean of their models gives the same bits.
        counts_merge: whether the time and bytes of the merge, which averages the final models, count as training.
        records_merge: whether the last evaluation makes a merge in any case, and records its cost.
        merge: the function that makes the merge.
        sites: evaluator of the nodes' own test samples; None if the nodes have none.
        objective: measures the diagnostic `objective`; None if it is not wanted.
        share: passes each evaluation on to all processes; if it is set, all of them keep the averaged model.

    `experiment/run.py` sets all these attributes but `averaged_model` after it has built the evaluator.
    """

    def __init__(
        self,
        task: Task,
        driver: Driver,
        modules: Mapping[int, nn.Module],
        observe: EvaluationCallback,
        diagnostics: Collection[str] = (),
        topology: Topology | None = None,
        schedule: TrainingSchedule | None = None,
        hub: int | None = None,
        estimator: StatisticsEstimator | None = None,
    ) -> None:
        self._training_schedule = schedule
        self._hub = hub
        self.averaged_model: StateDict | None = None
        self.sites: SiteEvaluator | None = None
        self.objective: ObjectiveMeter | None = None
        self.counts_merge = False
        self.records_merge = False
        self._merge_bytes = 0
        self.merge = merge_models
        self.share: ShareFunction | None = None
        self._task = task
        self._data = task.data.with_test_samples_on(task.device)
        self._driver = driver
        self._modules = modules
        self._observe = observe
        # One spare module, which is pointed at each model in turn.
        self._probe = Objective(task.build_module(), task.data.loss, task.build_batches(driver.hosted_nodes[0]))
        self._probe.release()
        self._compares_predictions = "predictions" in diagnostics and task.data.classes is not None
        self._compares_gradients = "gradients" in diagnostics
        self._measures_sharpness = "sharpness" in diagnostics
        self._consensus_bound = build_consensus_bound(topology) if "edges" in diagnostics else None
        self._estimator = estimator
        self._averaged_buffers: dict[str, Tensor] = {}
        self._node_buffers: dict[int, dict[str, Tensor]] = {}
        self._last_scored: tuple[list[Tensor], Score] | None = None  # a model and its buffers, in this evaluation
        self._byzantine_nodes: Collection[int] = ()
        self._matching = build_matching(task) if is_matched(task) else None

    def leave_out(self, byzantine_nodes: Collection[int]) -> None:
        """Leave Byzantine nodes out of all measurements. Node 0 records in any case: its process writes the files."""
        self._byzantine_nodes = byzantine_nodes
        self._driver.measure_without(byzantine_nodes)

    def __call__(
        self,
        round: int,
        seconds: float,
        models: Mapping[int, Tensor],
        losses: Mapping[int, Tensor],
        shares: Mapping[int, tuple[Tensor, float]] | None = None,
        notes: Mapping[str, float] | None = None,
        free: AsynchronousProgress | None = None,
        tokens: list[TokenLocation] | None = None,
    ) -> None:
        """Evaluate the hosted models `(d,)` after `round` rounds and `seconds` of training.

        Args:
            losses: training loss of each hosted node that has one.
            shares: each hosted node's summand of the averaged model, and its weight; by default the node's model.
            notes: metrics of consensus control.
            free: progress of all nodes in an asynchronous run.
            tokens: locations of the tokens at the end of the run.
        """
        self._node_buffers = self._collect_buffers(models, round)
        buffers = self._node_buffers
        unmatched = models
        moved = None
        if (matching := self._matching) is not None:
            models, shares, orders, moved = match_models(
                matching, self._task.layout, self._driver, models, shares or {}
            )
            buffers = {node: matching.permute(buffers[node], orders.get(node, {})) for node in buffers}
        vectors = {node: vector for node, (vector, _) in shares.items()} if shares else models
        weights = {node: weight for node, (_, weight) in shares.items()} if shares else None
        is_last = self._is_last(round, seconds, free)
        average, cost = self._average(vectors, weights, is_last)
        if cost is not None and cost.is_counted:
            seconds = seconds + cost.seconds
            self._merge_bytes = cost.bytes
        average = average.to(next(iter(models.values())).dtype)
        has_copied_buffers = self._merge_buffers(buffers)
        if self._estimator:
            self._averaged_buffers |= self._estimator.estimate_for_average(average, round)

        began = perf_counter()
        self._last_scored = None
        needs_score = self._compares_predictions or self._is_recorder(models)
        average_score = self._score_average(average) if needs_score else None
        scores = {node: self.sites.score(self._build_averaged_module(average), node) for node in models if self.sites}
        hosted_rows = {
            node: self._evaluate_node(
                node,
                unmatched[node],
                squared_norm(x, average),
                scores.get(node, average_score),
                seconds,
                losses.get(node),
            )
            for node, x in models.items()
        }
        self._last_scored = None
        gradients = {node: self._compute_gradient(node, average) for node in models} if self._compares_gradients else {}
        patience_s = TIMEOUT_FACTOR * (perf_counter() - began)
        rows = self._driver.gather(hosted_rows, patience_s)
        living = self._driver.living_nodes

        # The gather has waited for the slowest node, so the means that follow can do with the timeout of a round.
        fields: dict[str, object] = {**self._compare_gradients(gradients, patience_s)}
        fields |= self._bound_consensus_distance(models, patience_s)
        fields |= {"moved_units": moved, "merge": cost if self.records_merge else None}
        if self.sites is not None:
            fields |= self.sites.gather(scores, round if is_last else None)
        if self.objective is not None:
            fields |= self.objective.measure(self._build_averaged_module(average), self._task.deploy(average), models)
        if self._measures_sharpness:
            module = self._build_averaged_module(average)
            fields |= measure_sharpness(self._task, self._driver, module, average, models, TIMEOUT_FACTOR)

        recorder = None
        while recorder != self._driver.living_nodes[0]:  # repeat if the recorder failed meanwhile
            recorder = self._driver.living_nodes[0]
            if self._is_recorder(models):
                average_score = average_score or self._score_average(average)
                control = {"control": to_control_statistics(notes)} if notes else {}
                evaluation = self._summarize(round, average, average_score, rows, living)
                self._observe(evaluation.model_copy(update=fields | control | {"free_run": free, "tokens": tokens}))
            # Here all nodes learn whether the recorder has failed.
            if self.share:
                self.share(patience_s)
            else:
                self._driver.gather({node: [0.0] for node in models}, patience_s)

        # Keep the averaged model only if the plain mean of the hosted models would not give it again.
        must_keep = shares or matching or self._task.sparsity or self.counts_merge or len(models) < len(rows)
        if is_last and (must_keep or has_copied_buffers) and (self.share or self._is_recorder(models)):
            self.averaged_model = keep_state_dict(self._build_averaged_module(average))
        self._probe.release()

    def _average(
        self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None, is_last: bool
    ) -> tuple[Tensor, MergeCost | None]:
        """Return the averaged model `(d,)`, and the cost of a merge if one was made."""
        cost = None
        if is_last and (self.counts_merge or self.records_merge):
            model, seconds, nbytes = self.merge(self._driver, vectors, weights, self._task.layout)
            has_clock = self._driver.time_all_reduce is not None or not isinstance(self._driver, Simulator)
            cost = MergeCost(seconds=seconds if has_clock else 0.0, bytes=nbytes, is_counted=self.counts_merge)
            if self.counts_merge:
                return model, cost
            del model
        return average_vectors(self._driver, vectors, weights), cost

    def _merge_buffers(self, buffers: Mapping[int, Mapping[str, Tensor]]) -> bool:
        """Find the buffers of the averaged model; return whether any is one node's, and not the mean of all."""
        module = self._probe.module
        ignored = read_ignored_names(module)
        copied = list_copied(module, ignored)
        # A hub trains nothing, so its buffers are left out.
        weights = None if self._hub is None else {node: float(node != self._hub) for node in buffers}
        self._averaged_buffers = merge_buffers(self._driver, buffers, list_statistics(module, ignored), copied, weights)
        return not self._averaged_buffers.keys().isdisjoint(copied)

    def _collect_buffers(self, models: Mapping[int, Tensor], round: int) -> dict[int, dict[str, Tensor]]:
        """Return the buffers of the hosted nodes' models, by node and name."""
        buffers = {node: dict(module.named_buffers()) for node, module in self._modules.items()}
        if self._estimator is not None:
            for node in models.keys() - {self._hub}:
                buffers[node] |= self._estimator.estimate_for_node(node, models[node], round)
        return buffers

    def _is_last(self, round: int, seconds: float, free: AsynchronousProgress | None) -> bool:
        """Whether the run ends with this evaluation."""
        if self._training_schedule is None:
            return False
        if free is None or self._training_schedule.duration_s is None:
            return round >= self._training_schedule.rounds
        return seconds >= self._training_schedule.duration_s

    def load_hub_buffers(self, modules: Mapping[int, nn.Module]) -> None:
        """Load the running statistics of the last evaluation into the hub's module, if it is among `modules`."""
        if self._hub is not None and self._hub in modules:
            load_buffers(modules[self._hub], self._averaged_buffers)

    def _is_recorder(self, models: Mapping[int, Tensor]) -> bool:
        """Whether this process hosts the node that records evaluations."""
        return (0 if self._byzantine_nodes else self._driver.living_nodes[0]) in models

    def _score_average(self, average: Tensor) -> Score:
        return score(self._build_averaged_module(average), self._data, self._task.metric, self._task.pass_size)

    def _evaluate_node(
        self, node: int, x: Tensor, distance2: float, average_score: Score | None, seconds: float, loss: Tensor | None
    ) -> list[float]:
        """Return a node's row of numbers for `_summarize`; `distance2` is its squared distance from the average."""
        result = self._score_node(node, x)
        disagreement = torch.nan
        if self._compares_predictions and average_score is not None:
            disagreement = (result.predictions != average_score.predictions).cpu().double().mean().item()
        training_loss = read_loss(loss) if loss is not None else torch.nan
        sent = self._driver.bytes_sent[node] + self._merge_bytes
        return [
            result.loss,
            result.accuracy,
            distance2,
            training_loss,
            seconds,
            float(sent),
            disagreement,
            result.metric,
        ]

    def _score_node(self, node: int, x: Tensor) -> Score:
        """Score a node's model `(d,)`; not again if it equals the last node's, as before the first round."""
        tensors = [x, *self._node_buffers[node].values()]
        if self._last_scored is not None and all(map(torch.equal, tensors, self._last_scored[0])):
            return self._last_scored[1]
        result = score_node(self._build_node_module(x, node), self._task, node, self._data, self._compares_predictions)
        if not self._data.sites and self._task.shift is None and self._hub is None:  # all nodes are tested alike
            self._last_scored = tensors, result
        return result

    def _compute_gradient(self, node: int, average: Tensor) -> Tensor:
        module = self._build_averaged_module(average)
        sample = draw_fixed_sample(self._task, node)
        return compute_gradient(module, self._data.loss, *sample, self._task.pass_size)

    def _compare_gradients(self, gradients: Mapping[int, Tensor], patience_s: float) -> dict[str, float | None]:
        """Compute heterogeneity and diversity from each hosted node's gradient `(d,)` at the averaged model."""
        if not gradients:
            return {}
        distances2 = dict.fromkeys(gradients, 0.0)  # ||g_i - g||^2
        mean2 = 0.0  # ||g||^2
        first = next(iter(gradients.values()))
        for piece in split_large(first, self._driver.get_piece_device(first)):
            mean = self._driver.mean({node: g[piece] for node, g in gradients.items()})
            distances2 = {node: distances2[node] + squared_norm(g[piece], mean) for node, g in gradients.items()}
            mean2 += squared_norm(mean)
        rows = self._driver.gather({node: [distance2] for node, distance2 in distances2.items()}, patience_s)
        living = self._driver.living_nodes
        heterogeneity = sum(rows[node][0] for node in living) / len(living)
        diversity = gradient_diversity(heterogeneity, mean2)
        return {
            "heterogeneity": to_finite(heterogeneity),
            "gradient_diversity": None if diversity is None else to_finite(diversity),
        }

    def _bound_consensus_distance(self, models: Mapping[int, Tensor], patience_s: float) -> dict[str, float | None]:
        """Bound the consensus distance; if other processes host neighbors, every model is sent to all nodes."""
        bound = self._consensus_bound
        nodes = len(self._task.shards)
        # There is no bound if a node has failed: an edge would lack an end.
        if bound is None or len(self._driver.living_nodes) < nodes:
            return {}
        sums = dict.fromkeys(models, 0.0)
        for other in range(nodes):
            theirs = models[other] if len(models) == nodes else self._fetch_model(other, models)
            for node, x in models.items():
                sums[node] += bound.weighted_difference(node, other, x, theirs)
        totals = self._driver.gather({node: [total] for node, total in sums.items()}, patience_s)
        if len(self._driver.living_nodes) < nodes:
            return {}
        return {"consensus_bound": to_finite(bound.compute_bound([total for (total,) in totals]))}

    def _fetch_model(self, other: int, models: Mapping[int, Tensor]) -> Tensor:
        """Fetch the model `(d,)` of node `other`, as n times a mean to which all other nodes contribute zeros."""
        masked = {node: x if node == other else torch.zeros_like(x) for node, x in models.items()}
        return self._driver.mean(masked) * len(self._task.shards)

    def _summarize(
        self, round: int, average: Tensor, average_score: Score, rows: list[list[float]], living: tuple[int, ...]
    ) -> Evaluation:
        """Build the evaluation from the rows that `_evaluate_node` gave for the living nodes."""
        living_rows = [rows[node] for node in living]
        test_losses, accuracies, distances2, losses, seconds, sent, disagreements, metrics = (
            list(column) for column in zip(*living_rows, strict=True)
        )

        def pad(values: list[T]) -> list[T | None]:
            """Spread the living nodes' values over all nodes, with None for the others."""
            by_node = dict(zip(living, values, strict=True))
            return [by_node.get(node) for node in range(len(rows))]

        has_classes = self._data.classes is not None
        return Evaluation(
            round=round,
            seconds=max(seconds),
            loss=to_finite(self._data.loss_scale * average_losses(losses)),
            test_loss=to_finite(average_score.loss),
            accuracy=average_score.accuracy if has_classes else None,
            node_accuracy=pad(accuracies) if has_classes else None,
            node_test_loss=pad([to_finite(value) for value in test_losses]),
            consensus_distance=to_finite((sum(distances2) / len(distances2)) ** 0.5),
            distance_to_optimum=self._distance_to_optimum(average),
            bytes_sent=pad([int(count) for count in sent]),
            accuracy_spread=summarize_accuracies(accuracies) if has_classes else None,
            disagreement=to_finite(sum(disagreements) / len(disagreements)),
            metric=to_finite(average_score.metric),
            node_metric=None if self._task.metric is None else pad([to_finite(value) for value in metrics]),
        )

    def _build_node_module(self, x: Tensor, node: int) -> nn.Module:
        """Return a module with the parameters `x: (d,)` and a node's buffers."""
        if node == self._hub:
            return self._build_averaged_module(x)
        module = self._probe.module_at(self._task.deploy(x))
        load_buffers(module, self._node_buffers[node])
        return module

    def _build_averaged_module(self, average: Tensor) -> nn.Module:
        """Return a module with parameters `average: (d,)` and the merged buffers; all others are the first node's."""
        module = self._probe.module_at(self._task.deploy(average))
        load_buffers(module, dict(self._modules[self._driver.hosted_nodes[0]].named_buffers()) | self._averaged_buffers)
        return module

    def _distance_to_optimum(self, average: Tensor) -> float | None:
        optimum = self._data.optimum
        if optimum is None or optimum.shape != average.shape:
            return None
        return to_finite(squared_norm(self._task.deploy(average) - optimum) ** 0.5)


def score_node(module: nn.Module, task: Task, node: int, data: Data, compares: bool) -> Score:
    """Score a node's model on the test samples as that node sees them: its site's, or with its feature shift.

    Args:
        compares: whether predictions are compared between models, and so must be made without the feature shift.
    """
    if data.sites:
        return score(module, data.select_site(node), task.metric, task.pass_size)
    if (shifted := task.test_inputs(node)) is None:
        return score(module, data, task.metric, task.pass_size)
    result = score(module, replace(data, test_inputs=shifted.to(task.device)), task.metric, task.pass_size)
    return result._replace(predictions=score(module, data, None, task.pass_size).predictions) if compares else result


def to_control_statistics(notes: Mapping[str, float]) -> ControlStatistics:
    """Convert the metrics of consensus control into a document."""
    return ControlStatistics.model_validate({**notes, "bound": to_finite(notes["bound"])})
