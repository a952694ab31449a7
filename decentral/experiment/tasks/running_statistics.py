"""Recompute running statistics, such as those of BatchNorm, where a node's statistics do not fit a model.

A node's statistics are a moving average over its last minibatches, so they fit only a model that the node has trained
all along. They do not fit the model of a token, of a hub, or of a node that rarely takes part. Training does not read
the statistics, so they are recomputed only when a model is evaluated or saved, from its parameters and fixed samples.
"""

from collections.abc import Mapping, Sequence
from functools import cache, cached_property, partial

import torch
from torch import Tensor, nn

from decentral.config.user_code import describe_error
from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import Objective
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.local_problem import use_evaluation_mode
from decentral.patches.torch_names import NormBase
from decentral.seeding import build_generator

NODE_SAMPLES = 256
"""Approximate number of samples for the statistics of one node's model; whole minibatches of the node are used."""
SHARED_SAMPLES = 1024
"""Approximate number of samples for the statistics of the averaged model."""
MAX_NODES = 32
"""Largest number of nodes from which the samples for the averaged model come."""


class StatisticsEstimator:
    """Computes the running statistics of a run's models.

    Statistics are returned by the names of their buffers. The result is empty if the statistics that the module keeps
    already fit the model, or if the model has no running statistics.

    Args:
        task: the task as nodes train on it, in which the samples of an idle hub belong to the other nodes.
        objectives: the objective of each node that this process hosts.
        hub: the node that keeps the common model and trains nothing; None if there is no such node.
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
        """Make the objectives use this estimator for the statistics of their snapshots and final models."""
        for node, objective in self._objectives.items():
            objective.estimate_statistics = partial(self.estimate_for_node, node)

    def estimate_for_node(self, node: int, x: Tensor, round: int) -> dict[str, Tensor]:
        """Return the statistics of a hosted node's model `x: (d,)` after `round` rounds."""
        if node == self._hub:
            return self.estimate_for_average(x, round)
        has_skipped = self._objectives[node].batches.taken < round
        is_stale = has_skipped or self._algorithm.model_walks or self._algorithm.is_asynchronous
        return self._estimate(x, round, [node], NODE_SAMPLES) if is_stale else {}

    def estimate_for_average(self, x: Tensor, round: int) -> dict[str, Tensor]:
        """Return the statistics of the averaged model `x: (d,)`, if it is the model of a hub or of tokens.

        Otherwise the averaged model is a mean of the nodes' models, and the result is empty.
        """
        if self._hub is None and not self._algorithm.model_walks:
            return {}
        nodes = [node for node in range(len(self._task.shards)) if node != self._hub]
        count = min(len(nodes), MAX_NODES)
        evenly_spaced = [nodes[k * len(nodes) // count] for k in range(count)]
        return self._estimate(x, round, evenly_spaced, SHARED_SAMPLES // count)

    @cached_property
    def _probe(self) -> Objective:
        """An objective with a separate copy of the model, so that estimates leave the nodes' modules unchanged."""
        task = self._task
        any_objective = next(iter(self._objectives.values()))
        return Objective(task.build_module(), task.data.loss, any_objective.batches)

    @torch.no_grad()
    def _estimate(self, x: Tensor, round: int, nodes: Sequence[int], samples: int) -> dict[str, Tensor]:
        """Return the statistics of `x: (d,)`, averaged over minibatches with about `samples` samples of each node."""
        if not self._layers or (round == 0 and torch.equal(x, self._task.initial_vector())):
            return {}
        module = self._probe.module_at(self._task.deploy(x))
        layers = {name: module.get_submodule(name) for name in self._layers}
        # Begin with the initial statistics: an earlier estimate for a diverged model may have left NaN.
        for name, layer in layers.items():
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
        """Return the inputs of minibatches with about `samples` samples of a node, the same in every round."""
        held = len(self._task.shards[node])
        size = min(self._task.batch_sizes[node], held)
        count = min(max(samples // size, 1), held // size)
        chosen = build_generator(self._task.seed, node, "running statistics").permutation(held)[: count * size]
        inputs, _ = self._task.samples(node, torch.from_numpy(chosen))
        return inputs.to(self._task.device).chunk(count)


def _average_statistics(module: nn.Module, layers: Sequence[nn.Module], batches: Sequence[Tensor]) -> None:
    """Set the running statistics of a module's `layers` to their mean over `batches`, with dropout turned off."""
    with use_evaluation_mode(module):
        for count, inputs in enumerate(batches, 1):
            for layer in layers:
                layer.training = True
                # With this momentum, the moving average is the plain mean of the batches so far.
                layer.momentum = 1 / count  # type: ignore[assignment]
            try:
                module(inputs)
            except Exception as error:
                raise ConfigError(f"the model failed in computing its statistics: {describe_error(error)}") from error
