"""Evaluation of the nodes' models and their average between rounds: for measurement only, outside the training path."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from time import perf_counter
from typing import TypeVar

import torch
from torch import Tensor, nn

from decentral.data.dataset import Data
from decentral.experiment.local_training.weight_matching import build_matching, is_matched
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
from decentral.experiment.training.loop import TrainingSchedule
from decentral.experiment.training.objective import Objective
from decentral.experiment.training.running_statistics import StatisticsEstimator
from decentral.experiment.training.scoring import TIMEOUT_FACTOR, Score, score
from decentral.experiment.training.task import Task
from decentral.interface.absence import average_losses, read_loss
from decentral.interface.double_precision import squared_norm
from decentral.runtime.averaged_model import StateDict, average_buffers, average_vectors, keep_state_dict, load_buffers
from decentral.runtime.drivers.driver import Driver, Simulator
from decentral.runtime.matched_models import match_models
from decentral.runtime.merge import merge_models
from decentral.runtime.pieces import split_large
from decentral.topology.topology import Topology

T = TypeVar("T")

EvaluationCallback = Callable[[Evaluation], None]
"""Receives each evaluation, in the process that hosts the first living node: node 0 unless it has failed.

An evaluation may be delivered twice, if the recording process fails before the others learn that it has it.
"""

ShareFunction = Callable[[float], None]
"""Called by all processes together after an evaluation, with the seconds that the recording one may take longer."""


class Evaluator:
    """Evaluator of all nodes of a run, which the driver's `mean` and `gather` bring together.

    With `weight_matching`, the average and all distances are those of the matched models.

    Args:
        modules: modules of the hosted nodes, whose buffers (running statistics) are used with their models.
        diagnostics: additional measurements, from `config.Experiment.diagnostics`.
        topology: graph whose edges the diagnostic `edges` uses.
        schedule: schedule of the run; the final averaged model is kept only if given.
        hub: hub node, which trains nothing; its buffers are the others' mean.
        estimator: computes the running statistics that the modules' buffers do not have right.

    Attributes:
        averaged_model: final averaged model, in the process that recorded it; None if the mean of the nodes' own models
            is the same to the bit.
        counts_merge: whether the time and the bytes of the last averaged model are those of the run.
        records_merge: whether the last evaluation tells what a merge costs, for which it makes one in any case.
        merge: makes it.
        sites: evaluator of nodes that have test samples of their own, if they do.
        share: gives all processes what the recording one has observed; with it, all keep the averaged model.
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
        self._serving = hub
        self.averaged_model: StateDict | None = None
        self.sites: SiteEvaluator | None = None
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
        self._probe = Objective(task.build_module(), task.data.loss, task.build_batches(driver.hosted_nodes[0]))
        self._probe.release()
        self._predictions = "predictions" in diagnostics and task.data.classes is not None
        self._gradients = "gradients" in diagnostics
        self._sharpness = "sharpness" in diagnostics
        self._consensus_bound = build_consensus_bound(topology) if "edges" in diagnostics else None
        self._estimator = estimator
        self._buffers: dict[str, Tensor] = {}  # of the averaged model
        self._node_buffers: dict[int, dict[str, Tensor]] = {}
        self._liars: Collection[int] = ()
        self._matching = build_matching(task) if is_matched(task) else None

    def leave_out(self, liars: Collection[int]) -> None:
        """Measure without Byzantine nodes. Node 0 records even if it lies: its process writes the run's files."""
        self._liars = liars
        self._driver.measure_without(liars)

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
            shares: vector and weight of each hosted node in the averaged model; its own model by default.
            notes: metrics of consensus control.
            free: progress of all nodes in an asynchronous run.
            tokens: tokens at the end of the run.
        """
        buffers = self._node_buffers = self._collect_buffers(models, round)
        unmatched = models
        moved = None
        if (matching := self._matching) is not None:
            models, shares, orders, moved = match_models(
                matching, self._task.layout, self._driver, models, shares or {}
            )
            buffers = {node: matching.permute(buffers[node], orders.get(node, {})) for node in buffers}
        vectors = {node: vector for node, (vector, _) in shares.items()} if shares else models
        weights = {node: weight for node, (_, weight) in shares.items()} if shares else None
        average, cost = self._average(vectors, weights, self._is_last(round, seconds, free))
        if cost is not None and cost.is_counted:
            seconds = seconds + cost.seconds
            self._merge_bytes = cost.bytes
        average = average.to(next(iter(models.values())).dtype)
        self._buffers = average_buffers(self._driver, buffers, self._serving)
        self._buffers |= self._estimator.estimate_for_average(average, round) if self._estimator else {}
        began = perf_counter()
        average_score = self._score_average(average) if self._predictions or self._is_recorder(models) else None
        scores = {node: self.sites.score(self._build_averaged_module(average), node) for node in models if self.sites}
        own = {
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
        gradients = {node: self._gradient(node, average) for node in models} if self._gradients else {}
        patience_s = TIMEOUT_FACTOR * (perf_counter() - began)
        nodes = self._driver.gather(own, patience_s)
        living = self._driver.living_nodes
        # From here on all nodes go on together, so that further means need no longer timeout than in a round.
        further: dict[str, object] = {**self._compare_gradients(gradients, patience_s)}
        further |= self._bound_consensus_distance(models, patience_s)
        further |= {"moved_units": moved, "merge": cost if self.records_merge else None}
        if self.sites is not None:
            further |= self.sites.gather(scores, round if self._is_last(round, seconds, free) else None)
        if self._sharpness:
            module = self._build_averaged_module(average)
            further |= measure_sharpness(self._task, self._driver, module, average, models, TIMEOUT_FACTOR)
        recorder = None
        while recorder != self._driver.living_nodes[0]:  # repeat if the recorder failed meanwhile
            recorder = self._driver.living_nodes[0]
            if self._is_recorder(models):
                average_score = average_score or self._score_average(average)
                control = {"control": to_control_statistics(notes)} if notes else {}
                row = self._evaluation(round, average, average_score, nodes, living)
                self._observe(row.model_copy(update=further | control | {"free_run": free, "tokens": tokens}))
            # Here all nodes learn whether the recorder has failed.
            self.share(patience_s) if self.share else self._driver.gather({node: [0.0] for node in models}, patience_s)
        is_own_mean = shares or matching or self._task.sparsity or self.counts_merge or len(models) < len(nodes)
        if is_own_mean and (self.share or self._is_recorder(models)) and self._is_last(round, seconds, free):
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
            cost = MergeCost(seconds=seconds * has_clock, bytes=nbytes, is_counted=self.counts_merge)
            if self.counts_merge:
                return model, cost
            del model
        return average_vectors(self._driver, vectors, weights), cost

    def _collect_buffers(self, models: Mapping[int, Tensor], round: int) -> dict[int, dict[str, Tensor]]:
        """Return the buffers of the hosted nodes' models, by node and name."""
        buffers = {node: dict(module.named_buffers()) for node, module in self._modules.items()}
        if self._estimator is not None:
            for node in models.keys() - {self._serving}:
                buffers[node] |= self._estimator.estimate_for_node(node, models[node], round)
        return buffers

    def _is_last(self, round: int, seconds: float, free: AsynchronousProgress | None) -> bool:
        """Whether the run ends here; in a run of `duration_s`, an evaluation just before the end may count, too."""
        if self._training_schedule is None:
            return False
        if free is None or self._training_schedule.duration_s is None:
            return round >= self._training_schedule.rounds
        return seconds >= self._training_schedule.duration_s

    def load_hub_buffers(self, modules: Mapping[int, nn.Module]) -> None:
        """Load the running statistics of the last evaluation into the hub's module, if it is among `modules`."""
        if self._serving is not None and self._serving in modules:
            load_buffers(modules[self._serving], self._buffers)

    def _is_recorder(self, models: Mapping[int, Tensor]) -> bool:
        """Whether this process hosts the node that records evaluations."""
        return (0 if self._liars else self._driver.living_nodes[0]) in models

    def _score_average(self, average: Tensor) -> Score:
        return score(self._build_averaged_module(average), self._data, self._task.metric, self._task.pass_size)

    def _evaluate_node(
        self, node: int, x: Tensor, distance2: float, average_score: Score | None, seconds: float, loss: Tensor | None
    ) -> list[float]:
        own = score_node(self._build_node_module(x, node), self._task, node, self._data, self._predictions)
        disagreement = torch.nan
        if self._predictions and average_score is not None:
            disagreement = (own.predictions != average_score.predictions).cpu().double().mean().item()
        training_loss = read_loss(loss) if loss is not None else torch.nan
        sent = self._driver.bytes_sent[node] + self._merge_bytes
        return [own.loss, own.accuracy, distance2, training_loss, seconds, float(sent), disagreement, own.metric]

    def _gradient(self, node: int, average: Tensor) -> Tensor:
        module = self._build_averaged_module(average)
        sample = draw_fixed_sample(self._task, node)
        return compute_gradient(module, self._data.loss, *sample, self._task.pass_size)

    def _compare_gradients(self, gradients: Mapping[int, Tensor], patience_s: float) -> dict[str, float | None]:
        """Compute heterogeneity and diversity from each hosted node's gradient `(d,)` at the averaged model."""
        if not gradients:
            return {}
        own = dict.fromkeys(gradients, 0.0)
        mean2 = 0.0
        for piece in split_large(next(iter(gradients.values()))):
            mean = self._driver.mean({node: g[piece] for node, g in gradients.items()})
            own = {node: own[node] + squared_norm(g[piece], mean) for node, g in gradients.items()}
            mean2 += squared_norm(mean)
        distances2 = self._driver.gather({node: [distance2] for node, distance2 in own.items()}, patience_s)
        living = self._driver.living_nodes
        heterogeneity = sum(distances2[node][0] for node in living) / len(living)
        found = gradient_diversity(heterogeneity, mean2)
        return {"heterogeneity": to_finite(heterogeneity), "gradient_diversity": found and to_finite(found)}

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
        """Fetch another node's model `(d,)`: n times the mean of this model and zeros."""
        masked = {node: x if node == other else torch.zeros_like(x) for node, x in models.items()}
        return self._driver.mean(masked) * len(self._task.shards)

    def _evaluation(
        self, round: int, average: Tensor, average_score: Score, nodes: list[list[float]], living: tuple[int, ...]
    ) -> Evaluation:
        rows = [nodes[node] for node in living]
        test_losses, accuracies, distances2, losses, seconds, sent, disagreements, metrics = (
            list(column) for column in zip(*rows, strict=True)
        )

        def of_all(values: list[T]) -> list[T | None]:
            found = dict(zip(living, values, strict=True))
            return [found.get(node) for node in range(len(nodes))]

        classes = self._data.classes is not None
        return Evaluation(
            round=round,
            seconds=max(seconds),
            loss=to_finite(self._data.loss_scale * average_losses(losses)),
            test_loss=to_finite(average_score.loss),
            accuracy=average_score.accuracy if classes else None,
            node_accuracy=of_all(accuracies) if classes else None,
            node_test_loss=of_all([to_finite(value) for value in test_losses]),
            consensus_distance=to_finite((sum(distances2) / len(distances2)) ** 0.5),
            distance_to_optimum=self._distance_to_optimum(average),
            bytes_sent=of_all([int(count) for count in sent]),
            accuracy_spread=summarize_accuracies(accuracies) if classes else None,
            disagreement=to_finite(sum(disagreements) / len(disagreements)),
            metric=to_finite(average_score.metric),
            node_metric=None if self._task.metric is None else of_all([to_finite(value) for value in metrics]),
        )

    def _build_node_module(self, x: Tensor, node: int) -> nn.Module:
        """Return a module with the parameters `x: (d,)` and a node's buffers."""
        if node == self._serving:
            return self._build_averaged_module(x)
        module = self._probe.module_at(self._task.deploy(x))
        load_buffers(module, self._node_buffers[node])
        return module

    def _build_averaged_module(self, average: Tensor) -> nn.Module:
        """Return the averaged model: parameters `(d,)`, mean buffers, and the first node's counts and the like."""
        module = self._probe.module_at(self._task.deploy(average))
        load_buffers(module, dict(self._modules[self._driver.hosted_nodes[0]].named_buffers()) | self._buffers)
        return module

    def _distance_to_optimum(self, average: Tensor) -> float | None:
        optimum = self._data.optimum
        if optimum is None or optimum.shape != average.shape:
            return None
        return to_finite(squared_norm(self._task.deploy(average) - optimum) ** 0.5)


def score_node(module: nn.Module, task: Task, node: int, data: Data, compares: bool) -> Score:
    """Score a node's model on its own test inputs; with `compares`, the predictions are those for the common ones."""
    if data.sites:
        return score(module, data.select_site(node), task.metric, task.pass_size)
    if (shifted := task.test_inputs(node)) is None:
        return score(module, data, task.metric, task.pass_size)
    found = score(module, replace(data, test_inputs=shifted.to(task.device)), task.metric, task.pass_size)
    return found._replace(predictions=score(module, data, None, task.pass_size).predictions) if compares else found


def to_control_statistics(notes: Mapping[str, float]) -> ControlStatistics:
    """Convert the metrics of consensus control into a document."""
    return ControlStatistics.model_validate({**notes, "bound": to_finite(notes["bound"])})
