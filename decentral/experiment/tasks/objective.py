"""Presents a node's module and minibatches as a function of one flat vector of parameters.

Methods work on such vectors and never see the module. When a method awaits a gradient or another computation, the
simulator gets the answer from `Objective.gradient`. A real rank leaves a minibatch's gradient in the parameters, by
`Objective.backpropagate`.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.user_code import describe_error
from decentral.data.minibatches import Batches, Minibatches
from decentral.errors import ConfigError
from decentral.experiment.tasks.adaptive_batches import AdaptiveBatches
from decentral.experiment.tasks.precision import FULL_PRECISION, Precision
from decentral.experiment.tasks.sparsity import NodeSparsity, deploy_vector
from decentral.interface.local_problem import Batch, LossFunction, ScaledGradient, UnlabeledSamples, use_evaluation_mode
from decentral.interface.peer import Block, Computation, Layout, LossAndGradient
from decentral.interface.sample_weights import MAX_PASS_SIZE
from decentral.runtime.kept_buffers import copy_buffers, restore_buffers
from decentral.runtime.parameter_views import ParameterViews
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.transport.gpu.devices import seed_generators
from decentral.seeding import GLOBAL_GENERATOR_LOCK


def build_layout(module: nn.Module) -> Layout:
    """Return the positions of the trainable parameters in the flat vector, in the module's order."""
    blocks = []
    start = 0
    for name, parameter in module.named_parameters():
        if parameter.requires_grad:
            blocks.append(Block(name, tuple(parameter.shape), start))
            start += parameter.numel()
    return tuple(blocks)


def flat_parameters(module: nn.Module) -> Tensor:
    """Copy the trainable parameters to a vector `(d,)`, in the layout's order."""
    return torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters() if parameter.requires_grad])


def find_clipping_factor(norm: Tensor, max_norm: float) -> Tensor:
    """Return the factor by which torch's `clip_grad_norm_` multiplies a gradient, for each of some norms."""
    return (max_norm / (norm + 1e-6)).clamp_(max=1)


@contextmanager
def explain_model_errors() -> Iterator[None]:
    """Turn an error of the model or the loss within the context into a ConfigError of one line."""
    try:
        yield
    except Exception as error:
        raise ConfigError(f"the model failed in training: {describe_error(error)}") from error


class Objective:
    """Computes one node's losses, gradients and predictions at any vector of parameters.

    It implements `LocalProblem`, whose methods are documented there.

    Args:
        module: this node's copy of the model; its trainable parameters hold the values of the latest vector.
        loss: computes the mean loss of a minibatch from outputs and targets.
        samples: loads all inputs and targets of the node, if that is possible.
        unlabeled: loads the samples that all nodes share, if there are any.

    Attributes:
        penalty: computes the regularizers' term, which counts in the gradient but not in the reported loss.
        sparsity: the rule and masks with which the module computes.
        max_grad_norm: the norm to which each gradient that the method gets is clipped.
        keeps_clipped: whether `pop_clipped` is to return that gradient.
        on_gradient: called with each gradient that the method gets.
        estimate_statistics: returns, for a vector and a round, the running statistics to save in place of the module's.
        step: the round, or in an asynchronous run the node's own step.
        pass_size: the largest number of samples that the module takes at once.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: LossFunction,
        batches: Minibatches,
        precision: Precision = FULL_PRECISION,
        samples: Callable[[], tuple[Tensor, Tensor]] | None = None,
        unlabeled: Callable[[], UnlabeledSamples] | None = None,
    ) -> None:
        self.layout = build_layout(module)
        self.module = module
        self.loss = loss
        self.batches = batches
        self.precision = precision
        self.penalty: Callable[[], Tensor] | None = None
        self._parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._forward_seed = batches.integer_seed("forward") >> 1
        self._views = ParameterViews(self._parameters, self.layout)
        self._flat_model: FlatModel | None = None  # takes the place of these views on a real rank
        self._addresses: list[int] = []  # of the parameters, when they last got a vector
        # Memory for the first, second, ... gradient of a step: the flat vector, and a view of it for each parameter.
        self._gradients: list[tuple[Tensor, list[Tensor]]] = []
        self._gradients_taken = 0  # in this step
        self._samples = None if samples is None else cache(samples)
        self._unlabeled = None if unlabeled is None else cache(unlabeled)
        self._last_batch: Batch | int | None = None  # its number, after `count_batch`
        self.adaptive_batches = batches if isinstance(batches, AdaptiveBatches) else None
        self.sparsity: NodeSparsity | None = None
        self.on_gradient: Callable[[Tensor], None] | None = None
        self.estimate_statistics: Callable[[Tensor, int], dict[str, Tensor]] = lambda _x, _round: {}
        self.max_grad_norm: float | None = None
        self.keeps_clipped = False
        self._clipped: ScaledGradient | None = None
        self.step = 0
        self.pass_size = MAX_PASS_SIZE

    def begin_step(self, step: int = 0) -> None:
        """Begin a step of the node; its gradients will overwrite the gradients of the previous step."""
        self.step = step
        self._gradients_taken = 0
        self._last_batch = None

    def gradient(self, at: Tensor, computation: Computation[Any] | None = None) -> Any:
        """Return the loss `()` and gradient `(d,)` of the next minibatch at `at`, or the answer to `computation`."""
        answer = self.differentiate(at, self.next_batch()) if computation is None else computation.compute(self)
        self.observe_batch()
        if isinstance(answer, LossAndGradient):
            if self.max_grad_norm is not None:
                self._clip_([block.of(answer.gradient) for block in self.layout], self.max_grad_norm)
            self.record_gradient(answer.gradient, None)
        return answer

    def observe_batch(self) -> None:
        """Let adaptive batch sizes measure the last minibatch, while the module has the weights of its gradient."""
        if self.adaptive_batches is not None:
            self.adaptive_batches.observe(self.module)

    def finish_gradients(self, unused: Collection[str] | None = None) -> None:
        """Do to the parameters' `grad` after `backpropagate` what `gradient` does to its vector: unscale and clip it.

        Args:
            unused: if given, the parameters that have no gradient and are not named here get zeros.
        """
        self.observe_batch()
        if unused is not None:
            for parameter, block in zip(self._parameters, self.layout, strict=True):
                if parameter.grad is None and block.name not in unused:
                    parameter.grad = torch.zeros_like(parameter)
        if self.max_grad_norm is None and self.precision.loss_scale == 1:
            return
        parts = [
            parameter.new_zeros(()) if parameter.grad is None else parameter.grad for parameter in self._parameters
        ]
        self.precision.unscale_(parts)
        if self.max_grad_norm is not None:
            self._clip_(parts, self.max_grad_norm)

    def _clip_(self, parts: list[Tensor], max_norm: float) -> None:
        """Clip the gradients of all parameters, as torch's `clip_grad_norm_` does."""
        norm = torch.nn.utils.get_total_norm([part.contiguous() for part in parts])
        factor = find_clipping_factor(norm, max_norm)
        torch._foreach_mul_(parts, factor)
        if self.keeps_clipped:
            self._clipped = ScaledGradient(parts, 1 / factor)

    def record_gradient(self, gradient: Tensor, factor: Tensor | None) -> None:
        """Take note of a gradient `(d,)` that the method gets; `factor: ()` is that of the caller's own clipping."""
        if factor is not None and self.keeps_clipped:
            self._clipped = ScaledGradient([gradient], 1 / factor)
        if self.on_gradient is not None:
            self.on_gradient(gradient)

    def pop_clipped(self) -> ScaledGradient | None:
        """Return the last gradient with what `max_grad_norm` has divided it by, and forget it."""
        clipped = self._clipped
        self._clipped = None
        return clipped

    def next_batch(self) -> Batch:
        seed = self._forward_seed + self.batches.taken
        self._last_batch = Batch(*self.batches.next(), seed)
        return self._last_batch

    def count_batch(self) -> int:
        """Count the next minibatch as drawn and return its number, for a caller that gathers the samples itself."""
        self._last_batch = self.batches.taken
        self.batches.taken += 1
        return self._last_batch

    def get_last_batch(self) -> Batch:
        if isinstance(self._last_batch, int):
            assert isinstance(self.batches, Batches)
            return Batch(*self.batches.gather(self._last_batch), self._forward_seed + self._last_batch)
        if self._last_batch is None:  # an earlier step's batch is not offered, since checkpoints do not hold it
            raise ConfigError("found again=True in the first gradient of a step; await peer.gradient(x) before it")
        return self._last_batch

    def load_samples(self) -> Batch:
        if self._samples is None:
            raise ConfigError(
                "the method needs all samples of a node, but the data is a stream; use a data set with a length"
            )
        return Batch(*self._samples(), self._forward_seed + self.batches.taken)

    def load_unlabeled(self) -> UnlabeledSamples:
        if self._unlabeled is None:
            raise ConfigError("the method needs samples that all nodes share; set some aside, such as unlabeled: 500")
        return self._unlabeled()

    def predict(self, at: Tensor, inputs: Tensor) -> Any:
        module = self.module_at(at)
        try:
            with use_evaluation_mode(module), torch.no_grad(), self.precision.autocast(at.device):
                return module(inputs)
        except Exception as error:
            raise ConfigError(f"the model failed in a prediction: {describe_error(error)}") from error

    def differentiate(
        self, at: Tensor, batch: Batch, loss: LossFunction | None = None, *, is_extra: bool = False
    ) -> LossAndGradient:
        self._point_at(at)
        gradient, blocks = self._allocate_gradient(at) if is_extra else self._next_gradient(at)
        gradient.zero_()
        # Autograd accumulates straight into the flat vector. A parameter that is not contiguous needs a gradient with
        # its own strides, which autograd allocates and which is added to the vector below.
        for parameter, block in zip(self._parameters, blocks, strict=True):
            parameter.grad = block if parameter.is_contiguous() else None
        with explain_model_errors():
            value = self.backpropagate(at, batch, loss, is_extra=is_extra)
        for parameter, block in zip(self._parameters, blocks, strict=True):
            if parameter.grad is not None and not parameter.is_contiguous():
                block.add_(parameter.grad)
        self.precision.unscale_([gradient])
        return LossAndGradient(value, gradient)

    def backpropagate(
        self,
        at: Tensor,
        batch: Batch,
        loss: LossFunction | None = None,
        *,
        is_extra: bool = False,
        weight: float = 1,
        wrapper: nn.Module | None = None,
    ) -> Tensor:
        """Add the gradient of a minibatch to the parameters' `grad`, times the `loss_scale`; return its loss `()`.

        Args:
            at: `(d,)`, the weights, which the parameters must hold. With sparsity they hold this step's afterwards.
            loss: replaces the objective's loss and its regularizers.
            is_extra: whether the module's running statistics stay as they are.
            weight: multiplies the loss.
            wrapper: runs the forward pass of the module, as torch's DDP does.
        """
        # At the dense weights: a pruned one stays 0, however far a penalty pushes it.
        penalty = self.penalty() if self.penalty and loss is None else None
        module = self.module if self.sparsity is None else self.module_at(at)
        keeps_statistics = is_extra or (self.sparsity and not self.sparsity.rule.updates_statistics(self.step))
        statistics = copy_buffers(module) if keeps_statistics else {}
        # Dropout draws from torch's global generator, which other nodes use too: seed it by this node and batch.
        with GLOBAL_GENERATOR_LOCK:  # another node may initialize its model
            seed_generators(at.device, batch.seed)
        with self.precision.autocast(at.device):
            value = (loss or self.loss)((module if wrapper is None else wrapper)(batch.inputs), batch.targets)
        if weight != 1:
            value = value * weight
        self.precision.run_backward(value if penalty is None else value + penalty)
        if statistics:
            restore_buffers(module, statistics)
        return value.detach()

    def _allocate_gradient(self, at: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return a new vector for a gradient, and a view of it for each parameter."""
        gradient = torch.empty_like(at)
        return gradient, [block.of(gradient) for block in self.layout]

    def module_at(self, at: Tensor) -> nn.Module:
        """Return the module with the parameters `at: (d,)`, after applying this step's sparsity, if any."""
        self._point_at(at if self.sparsity is None else self.sparsity.substitute(at, self.step))
        return self.module

    def hold_parameters_by(self, model: FlatModel) -> None:
        """From now on, give the parameters their values through the flat model of a `Replica`."""
        self._flat_model = model

    def _point_at(self, vector: Tensor) -> None:
        """Make the parameters hold `vector: (d,)`, even if a forward pass has moved them, as an LSTM's may."""
        if self._flat_model is not None:
            self._flat_model.adopt_moved()
            self._flat_model.point_at(vector)
            return
        if self._addresses != self._list_addresses():
            self._views.release()
        self._views.point_at(vector)
        self._addresses = self._list_addresses()

    def _list_addresses(self) -> list[int]:
        return [parameter.data_ptr() for parameter in self._parameters]

    def release(self) -> None:
        """Drop the module's references to the latest vector; its parameters have no values until it gets the next."""
        self._views.release()

    def release_gradients(self) -> None:
        """Free the CPU memory of the latest step's gradients, whose values are lost.

        Each gradient gets a fresh allocation, which takes up no physical memory until the next step writes to it.
        """
        for gradient, _ in self._gradients:
            if gradient.is_cpu and (storage := gradient.untyped_storage()).resizable():
                nbytes = storage.nbytes()
                storage.resize_(0)  # in place, since the optimizer has views of it
                storage.resize_(nbytes)

    def deploy(self, x: Tensor) -> nn.Module:
        """Return the module with the deployed form of `x: (d,)`: its sparse form, or `x` itself without sparsity."""
        self._point_at(x if self.sparsity is None else deploy_vector(self.sparsity.rule, x, self.layout))
        return self.module

    def add_gradient_memory(self, vector: Tensor) -> None:
        """Use `vector: (d,)` for the first gradient of a step that has no memory yet."""
        self._gradients.append((vector, []))

    def take_gradient_memory(self, at: Tensor) -> Tensor:
        """Return the reused vector `(d,)` for this step's next gradient."""
        if self._gradients_taken == len(self._gradients):
            self.add_gradient_memory(torch.empty_like(at))
        self._gradients_taken += 1
        return self._gradients[self._gradients_taken - 1][0]

    def _next_gradient(self, at: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the reused vector for this step's next gradient, and a view of it for each parameter."""
        gradient = self.take_gradient_memory(at)
        blocks = self._gradients[self._gradients_taken - 1][1]
        if not blocks or blocks[0].data_ptr() != gradient.data_ptr():  # mixing may have moved the gradient
            blocks[:] = [block.of(gradient) for block in self.layout]
        return gradient, blocks
