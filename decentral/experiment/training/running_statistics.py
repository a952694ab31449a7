"""Running statistics, as BatchNorm's, computed anew for a model whose node has not followed it.

A node's statistics are a moving average over its last minibatches. They fit its model only if it has trained that model
all along: not a token's or a hub's, nor that of a node which rarely takes part. Training does not read them, so they
are computed only for a model that is evaluated or saved, as a function of its parameters and of fixed samples.
"""

from collections.abc import Mapping, Sequence
from functools import cache, cached_property, partial

import torch
from torch import Tensor, nn

from decentral.config.user_code import describe_error
from decentral.errors import ConfigError
from decentral.experiment.training.objective import Objective
from decentral.experiment.training.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.local_problem import use_evaluation_mode
from decentral.patches.torch_names import NormBase
from decentral.seeding import build_generator

NODE_SAMPLES = 256
"""Samples for the model of one node, in whole minibatches of its own."""
SHARED_SAMPLES, MAX_NODES = 1024, 32
"""Samples for the model of all nodes, and the largest number of nodes from which they come."""


class StatisticsEstimator:
    """Computes the running statistics of a run's models, by the names of their buffers; none if those kept are right.

    Args:
        task: that of training, in which a hub's samples are the other nodes'.
        objectives: those of the hosted nodes.
        hub: node that keeps the model of all and trains nothing; None if there is none.
    """

    def __init__(self, task: Task, algorithm: Algorithm, objectives: Mapping[int, Objective], hub: int | None) -> None:
        self._task = task
        self._algorithm = algorithm
        self._objectives = objectives
        self._hub = hub
        self._layers = [
            name
            for name, layer in task.initial_model.named_modules()
            if isinstance(layer, NormBase) and layer.track_running_stats and layer.training
        ]
        self._load_batches = cache(self._draw_batches)

    def attach(self) -> None:
        """Let the objectives compute their statistics by this estimator, for snapshots and final models."""
        for node, objective in self._objectives.items():
            objective.estimate_statistics = partial(self.estimate_for_node, node)

    def estimate_for_node(self, node: int, x: Tensor, round: int) -> dict[str, Tensor]:
        """Return the statistics of a hosted node's model `x: (d,)` after some rounds."""
        if node == self._hub:
            return self.estimate_for_average(x, round)
        has_skipped = self._objectives[node].batches.taken < round
        is_stale = has_skipped or self._algorithm.model_walks or self._algorithm.is_asynchronous
        return self._estimate(x, round, [node], NODE_SAMPLES) if is_stale else {}

    def estimate_for_average(self, x: Tensor, round: int) -> dict[str, Tensor]:
        """Return the statistics of the averaged model `x: (d,)`, unless that is a mean of the nodes' models."""
        if self._hub is None and not self._algorithm.model_walks:
            return {}
        nodes = [node for node in range(len(self._task.shards)) if node != self._hub]
        count = min(len(nodes), MAX_NODES)
        return self._estimate(x, round, [nodes[k * len(nodes) // count] for k in range(count)], SHARED_SAMPLES // count)

    @cached_property
    def _probe(self) -> Objective:
        task = self._task
        return Objective(task.build_module(), task.data.loss, next(iter(self._objectives.values())).batches)

    @torch.no_grad()
    def _estimate(self, x: Tensor, round: int, nodes: Sequence[int], samples: int) -> dict[str, Tensor]:
        """Return the mean statistics of minibatches with about so many samples of each of some nodes."""
        if not self._layers or (round == 0 and torch.equal(x, self._task.initial_vector())):
            return {}
        module = self._probe.module_at(self._task.deploy(x))
        layers = {name: module.get_submodule(name) for name in self._layers}
        for name, layer in layers.items():  # a model that had diverged would leave NaN
            layer.load_state_dict(dict(self._task.initial_model.get_submodule(name).named_buffers()), strict=False)
        batches = [inputs for node in nodes for inputs in self._load_batches(node, samples)]
        _average_statistics(module, [*layers.values()], batches)
        return {
            name: buffer.clone()
            for prefix, layer in layers.items()
            for name, buffer in layer.named_buffers(prefix)
            if buffer.is_floating_point()
        }

    def _draw_batches(self, node: int, samples: int) -> Sequence[Tensor]:
        """Return the inputs of some minibatches, the same in every round."""
        held = len(self._task.shards[node])
        size = min(self._task.batch_sizes[node], held)
        count = min(max(samples // size, 1), held // size)
        chosen = build_generator(self._task.seed, node, "running statistics").permutation(held)[: count * size]
        return self._task.samples(node, torch.from_numpy(chosen))[0].to(self._task.device).chunk(count)


def _average_statistics(module: nn.Module, layers: Sequence[nn.Module], batches: Sequence[Tensor]) -> None:
    """Set the running statistics of some layers to their mean over batches, without dropout."""
    with use_evaluation_mode(module):
        for count, inputs in enumerate(batches, 1):
            for layer in layers:
                layer.training, layer.momentum = True, 1 / count  # type: ignore[assignment]
            try:
                module(inputs)
            except Exception as error:
                raise ConfigError(f"the model failed in computing its statistics: {describe_error(error)}") from error
