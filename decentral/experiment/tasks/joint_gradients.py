"""The gradients of many simulated nodes in one forward and backward pass, by `torch.func.vmap`.

One module is called with the stack of the nodes' parameters, buffers and minibatches. Each node keeps its own order of
samples and its own running statistics, so results differ from those of separate passes only by rounding.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from math import ceil
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy

from decentral.config.user_code import describe_error
from decentral.data.minibatches import Batches, JointBatches
from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import Objective, build_layout, find_clipping_factor, flat_parameters
from decentral.experiment.tasks.precision import Precision
from decentral.interface.local_problem import LossAndGradient, LossFunction
from decentral.runtime.drivers.stacks import allocate_rows, stack_rows, view_rows, write_rows

Buffers = Mapping[str, Tensor]


class StackedModel:
    """Differentiates one model at many vectors of parameters."""

    def __init__(self, module: nn.Module, loss: LossFunction, precision: Precision) -> None:
        self._module = module
        self._loss = loss
        self._precision = precision
        self._layout = build_layout(module)
        self._sizes = [torch.Size(block.shape).numel() for block in self._layout]
        self._is_tied = len(list(module.parameters())) < len(list(module.named_parameters(remove_duplicate=False)))

    def differentiate(self, at: Tensor, buffers: Buffers, inputs: Tensor, targets: Tensor, out: Tensor) -> Tensor:
        """Return the losses `(n,)` at `at: (n, d)`, and write their gradients to `out: (n, d)`.

        The other tensors are stacked likewise. Buffers are updated in place, as by a forward pass in training mode.
        """
        parts = at.split_with_sizes(self._sizes, dim=1)
        parameters = {
            block.name: part.view(len(at), *block.shape).requires_grad_()
            for block, part in zip(self._layout, parts, strict=True)
        }
        # The fused kernels of attention have no rule for vmap on a CPU, where they would run node by node.
        with self._precision.autocast(at.device), sdpa_kernel(SDPBackend.MATH):
            losses = self._compute_losses({**parameters, **buffers}, inputs, targets)
        scales = torch.full_like(losses, self._precision.loss_scale)
        blocks = torch.autograd.grad(losses, list(parameters.values()), scales, materialize_grads=True)
        for part, block in zip(out.split_with_sizes(self._sizes, dim=1), blocks, strict=True):
            part.view(block.shape).copy_(block.detach())  # in torch 2.8, materialized zeros require a gradient
        self._precision.unscale_([out])
        return losses.detach()

    def _compute_losses(self, tensors: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        if self._loss is not cross_entropy:
            losses: Tensor = vmap(self._compute_loss)(tensors, inputs, targets)
            return losses
        # vmap would decompose the usual loss into a dozen operations, which take as long as a small model.
        logits = vmap(self._run_module)(tensors, inputs).flatten(0, 1)
        return cross_entropy(logits, targets.flatten(0, 1), reduction="none").view(len(targets), -1).mean(1)

    def _compute_loss(self, tensors: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        return self._loss(self._run_module(tensors, inputs), targets)

    def _run_module(self, tensors: dict[str, Tensor], inputs: Tensor) -> Any:
        return functional_call(self._module, tensors, (inputs,), tie_weights=self._is_tied)


class JointGradients:
    """Answers the `Gradient` effects of many nodes together, as their objectives would one by one.

    Args:
        objectives: of all nodes, which have the same model.
        pass_nodes: largest number of nodes in one pass.
    """

    def __init__(self, objectives: Mapping[int, Objective], pass_nodes: int) -> None:
        first = objectives[0]
        self._objectives = objectives
        self._pass_nodes = pass_nodes
        self._model = StackedModel(deepcopy(first.module), first.loss, first.precision)
        self._buffer_names = [name for name, _ in first.module.named_buffers()]
        self._max_grad_norm = first.max_grad_norm
        memories = allocate_rows(len(objectives), flat_parameters(first.module))
        for objective, memory in zip(objectives.values(), memories, strict=True):
            objective.add_gradient_memory(memory)
        in_memory = [each.batches for each in objectives.values() if isinstance(each.batches, Batches)]
        self._joint_batches = JointBatches(in_memory) if len(in_memory) == len(objectives) else None

    def __call__(self, points: Mapping[int, Tensor]) -> dict[int, LossAndGradient]:
        """Return the loss and gradient of each node's next minibatch at its point `(d,)`."""
        answers: dict[int, LossAndGradient] = {}
        for nodes, inputs, targets in self._draw_batches(points):
            results = self._run_pass(nodes, [points[node] for node in nodes], inputs, targets)
            answers.update(zip(nodes, results, strict=True))
        return answers

    def _draw_batches(self, asking: Iterable[int]) -> Iterator[tuple[list[int], Tensor, Tensor]]:
        """Yield the nodes of each pass, with the stacks of their inputs and targets."""
        if (joint := self._joint_batches) is not None:
            for nodes in self._split_into_passes({node: joint.get_batch_size(node) for node in asking}):
                yield nodes, *joint.gather(nodes, [self._objectives[node].count_batch() for node in nodes])
            return
        batches = {node: self._objectives[node].next_batch() for node in asking}
        for nodes in self._split_into_passes({node: batch.inputs.shape for node, batch in batches.items()}):
            inputs = torch.stack([batches[node].inputs for node in nodes])
            yield nodes, inputs, torch.stack([batches[node].targets for node in nodes])

    def _split_into_passes(self, shapes: Mapping[int, object]) -> Iterator[list[int]]:
        """Yield groups of nodes whose minibatches have the same shape, none larger than a pass."""
        by_shape: dict[object, list[int]] = {}
        for node, shape in shapes.items():
            by_shape.setdefault(shape, []).append(node)
        for alike in by_shape.values():
            size = ceil(len(alike) / ceil(len(alike) / self._pass_nodes))
            yield from (alike[start : start + size] for start in range(0, len(alike), size))

    def _run_pass(
        self, nodes: Sequence[int], points: list[Tensor], inputs: Tensor, targets: Tensor
    ) -> list[LossAndGradient]:
        objectives = [self._objectives[node] for node in nodes]
        own_buffers = {name: [each.module.get_buffer(name) for each in objectives] for name in self._buffer_names}
        buffers = {name: torch.stack(own) for name, own in own_buffers.items()}
        gradients = list(map(Objective.take_gradient_memory, objectives, points))
        rows = view_rows(gradients)
        stack = gradients[0].new_empty((len(nodes), len(gradients[0]))) if rows is None else rows
        try:
            losses = self._model.differentiate(stack_rows(points), buffers, inputs, targets, stack)
        except Exception as error:
            remedy = "if the model works without vectorization, set `vectorize: false`"
            raise ConfigError(f"the model failed in training: {describe_error(error)}; {remedy}") from error
        for name, own in own_buffers.items():
            torch.unbind_copy(buffers[name], out=own)
        factors: Sequence[Tensor | None] = [None] * len(nodes)
        if self._max_grad_norm is not None:
            column = find_clipping_factor(torch.linalg.vector_norm(stack, dim=1), self._max_grad_norm)
            stack.mul_(column.unsqueeze(1))
            factors = column.unbind()
        if rows is None:
            write_rows(stack, gradients)
        for objective, gradient, factor in zip(objectives, gradients, factors, strict=True):
            objective.record_gradient(gradient, factor)
        return list(map(LossAndGradient, losses.unbind(), gradients))
