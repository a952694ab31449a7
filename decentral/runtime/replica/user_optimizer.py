"""Lets an algorithm take its local steps with the user's optimizer.

An algorithm steps a flat vector with a flat gradient, through the protocols `OptimizerFactory` and `NodeOptimizer`.
`UserOptimizer` implements both, and turns each such step into a `step()` of the user's torch optimizer.
"""

import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.config.signatures import read_signature
from decentral.errors import ConfigError, find_stack_level
from decentral.interface.optimizer import GradientPart, describe_beyond_sgd
from decentral.interface.optimizer_state import unwrap_optimizer
from decentral.interface.peer import Layout
from decentral.patches.collective_count import count_collectives
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.local_parameters import LocalParameters, hide_gradients
from decentral.runtime.transport.groups.node_ranks import NodeRanks

Closure = Callable[[], Tensor]
"""Computes the user's loss and gradients at the current model, and returns the loss."""


@dataclass(frozen=True, slots=True)
class GivenGradient:
    """The gradient that the user's loop has given the algorithm. It is also still in the parameters' `grad`."""

    gradient: Tensor  # (d,), the copy that the algorithm received; a stand-in if it reads none
    version: int  # of that copy; a higher one means that the algorithm has changed the copy
    is_skipped: bool  # the gradient is not to be used, as when GradScaler has found inf or NaN
    loss: Tensor | None  # what the closure returned, if the user gave a closure
    closure: Closure | None

    def is_unchanged(self, gradient: Tensor) -> bool:
        """Return whether `gradient: (d,)` is this gradient or its stand-in, and the algorithm has not written to it."""
        return gradient is self.gradient and gradient._version == self.version

    def is_stand_in(self, gradient: Tensor) -> bool:
        """Return whether `gradient: (d,)` has no numbers of its own, and stands for the parameters' `grad`."""
        return gradient is self.gradient and gradient.stride() == (0,)


class UserOptimizer:
    """Steps the user's optimizer, with its own state, groups and hooks, on the parameters in the vector.

    If the algorithm steps with the unchanged gradient of the user's loop, the parameters' `grad` is used as it is, so
    the optimizer skips parameters without a gradient. Any other gradient replaces `grad` during the step.

    Args:
        rate_factor: all steps use the groups' learning rates times this factor, whatever a scheduler sets.

    Attributes:
        model: the model on whose vector the algorithm works. Before `bind`, it may be replaced by this rank's share.
        example: the user's optimizer, whose class and settings methods may read.
        needs_closure: whether the optimizer's `step` requires a closure, as that of LBFGS does.
        given: the latest gradient of the user's loop, until the algorithm has finished its round.
        is_stepping: True while the user's optimizer steps for the algorithm.
        warns_of_collectives: whether a step that uses torch's default process group gets a warning.
        gather: takes this node's numbers, and returns the numbers of each node. All nodes call it together.
        ranks: the ranks that must take the same steps. A closure returns the mean of their losses to each of them.
    """

    def __init__(self, optimizer: Optimizer, model: FlatModel, rate_factor: float = 1.0) -> None:
        self._optimizer = optimizer
        self.model = model
        if rate_factor != 1 and any(group.get("lr") is None for group in optimizer.param_groups):
            raise ConfigError(
                f"found a factor of {rate_factor:g} for the learning rate of an optimizer that has none; give it `lr`"
            )
        self._rate_factor = rate_factor
        self.example = optimizer
        closure = read_signature(type(unwrap_optimizer(optimizer)).step).parameters.get("closure")
        self._takes_closure = closure is not None
        self.needs_closure = closure is not None and closure.default is inspect.Parameter.empty
        self.given: GivenGradient | None = None
        self.is_stepping = False
        self.warns_of_collectives = False
        self.gather: Callable[[list[float]], list[list[float]]] = lambda numbers: [numbers]
        self.ranks = NodeRanks()
        local_parameters = model.local_tensors.parameters
        self._local_parameters = LocalParameters(optimizer, local_parameters) if local_parameters else None
        self._never_used: list[bool] | None = None
        self._joined: Tensor | None = None  # (d,), memory for the gradient that a stand-in stands for

    def bind(self, x: Tensor, layout: Layout) -> "UserOptimizer":
        """Return this object as the node's optimizer; `x` and `layout` must be those of `model`."""
        assert x is self.model.x
        assert layout is self.model.layout
        return self

    def release(self) -> None:
        """Free the buffers, after the last step."""
        self._joined = None
        self.given = None

    def list_rates(self) -> list[float]:
        """Return the distinct learning rates of the optimizer's groups, times the rate factor, in ascending order."""
        return sorted({*map(self._read_rate, self._optimizer.param_groups)})

    def _read_rate(self, group: Mapping[str, Any]) -> float:
        """Return a group's learning rate times the rate factor; 0.1 is assumed if it has none, as Adafactor may not."""
        rate = group.get("lr")
        return self._rate_factor * (0.1 if rate is None else float(rate))

    @property
    def first_rate(self) -> float:
        """The first group's learning rate times the rate factor."""
        return self._read_rate(self._optimizer.param_groups[0])

    @property
    def lr(self) -> float:
        self.check_one_rate("this algorithm")
        if self.settings.get("lr") is None:
            raise ConfigError("found an optimizer without a learning rate, which this algorithm needs; give it `lr`")
        return self.list_rates()[0]

    @property
    def settings(self) -> Mapping[str, Any]:
        return self._optimizer.param_groups[0]

    @property
    def groups(self) -> list[dict[str, Any]]:
        return self._optimizer.param_groups

    def check_one_rate(self, algorithm: str) -> None:
        """Raise ConfigError if the groups have several learning rates."""
        if len(rates := self.list_rates()) > 1:
            found = ", ".join(f"{rate:g}" for rate in rates)
            raise ConfigError(
                f"the optimizer's groups have learning rates {found}; {algorithm} needs one learning rate for all "
                "groups"
            )

    def check_no_closure(self, algorithm: str) -> None:
        """Raise ConfigError if the optimizer computes the gradient itself, by a closure."""
        if self.needs_closure:
            raise ConfigError(
                f"{type(self._optimizer).__name__} evaluates this node's loss itself, but {algorithm} steps with a "
                "gradient other than this node's own; use an optimizer that steps without a closure"
            )

    def begin_round(self, round: int) -> None:
        """Do nothing: the user's own scheduler has set the learning rate."""

    def describe_beyond_sgd(self) -> str:
        return describe_beyond_sgd(self._optimizer)

    def decay_(self, gradient: Tensor) -> Tensor:
        """Return `gradient: (d,)` plus each group's weight decay; as torch does, skip parameters without `grad`."""
        model = self.model
        if self.given is not None and self.given.is_stand_in(gradient):
            gradient = self._joined = torch.empty_like(model.x) if self._joined is None else self._joined
            if self.given.is_skipped:
                gradient.zero_()
            else:
                model.write_gradient(gradient)
        for block, decay in zip(model.layout, self._list_decays(), strict=True):
            if decay:
                block.of(gradient).add_(block.of(model.x), alpha=decay)
        return gradient

    def split_gradient(self, gradient: Tensor) -> list[GradientPart]:
        model = self.model
        given = self.given
        # On a GPU, one copy takes less time than a kernel for each parameter.
        if given is None or not given.is_stand_in(gradient) or given.is_skipped or not model.x.is_cpu:
            return [GradientPart(0, self.decay_(gradient).contiguous(), 0.0)]
        parts = zip(model.layout, model.iterate_block_gradients(), self._list_decays(), strict=True)
        return [
            GradientPart(block.start, values.to(model.x.dtype).contiguous(), decay) for block, values, decay in parts
        ]

    def _list_decays(self) -> list[float]:
        """Return the weight decay of each block of the vector; 0 for a parameter without `grad`."""
        is_foreign = self.given is None  # a hub steps with the gradients of others
        decays = {id(parameter): group["weight_decay"] for group in self.groups for parameter in group["params"]}
        return [
            float(decays.get(id(parameter), 0)) if is_foreign or parameter.grad is not None else 0.0
            for parameter in self.model.parameters
        ]

    def step(self, gradient: Tensor, *, alike: bool = False) -> None:
        """Take one step in place on the model's vector with the flat gradient `(d,)`.

        Args:
            alike: True if all nodes take this same step, also for parameters that this node's loss did not use.

        Raises:
            ConfigError: the optimizer needs a closure, but the gradient is not this node's own.
        """
        local = self._local_parameters  # None unless some parameters stay each rank's own
        local_context = nullcontext() if local is None else local.join_or_hide()
        with local_context, self._allow_step():
            self._step(gradient, alike)

    def begin_gradient(self, given: GivenGradient) -> None:
        """Note that the method gets a gradient of the user's loop."""
        self.given = given
        if self._local_parameters is not None and not given.is_skipped:
            self._local_parameters.see_gradient()

    def end_gradient(self) -> None:
        """Note that the method has used the gradient, and step the rank's own parameters if it has not done so."""
        if self._local_parameters is not None and self._local_parameters.pop_owed():
            with hide_gradients(self.model.parameters), self._allow_step():
                self._update()

    def step_plainly(self, loss: Tensor | None, closure: Closure | None) -> None:
        """Take a step with the gradients in the parameters' `grad`, as in a loop that is not wrapped.

        Args:
            loss: of the minibatch, `()`, if a closure returned it.
            closure: evaluates the loss again, if the user gave one.
        """
        with self._allow_step():
            self._step_optimizer(loss, closure)

    @contextmanager
    def _allow_step(self) -> Iterator[None]:
        """Let the user's optimizer step within the context, with its learning rates times the factor."""
        groups = self._optimizer.param_groups if self._rate_factor != 1 else []
        rates = [group["lr"] for group in groups]
        for group in groups:
            group["lr"] = group["lr"] * self._rate_factor
        self.is_stepping = True
        collectives = count_collectives() if self.warns_of_collectives else 0
        try:
            yield
        finally:
            self.is_stepping = False
            for group, rate in zip(groups, rates, strict=True):
                group["lr"] = rate
        if self.warns_of_collectives and count_collectives() > collectives:
            self.warns_of_collectives = False
            warnings.warn(
                f"{type(self._optimizer).__name__} calls torch.distributed in its step, so all ranks still wait for "
                "each other and send as much as before; give decentral.wrap the single-process version of this "
                "optimizer",
                stacklevel=find_stack_level(),
            )

    def _step(self, gradient: Tensor, alike: bool) -> None:
        given = self.given
        model = self.model
        model.point_together_at(model.x)  # does nothing unless the method has asked for a gradient at other weights
        if not alike and given is not None and given.is_unchanged(gradient):  # the usual case: step with `grad`
            if not given.is_skipped:
                self._step_optimizer(given.loss, given.closure)
                model.read_step()  # copies the parameters to `x` if they are not its views, as in 16 bits
            return
        self.check_no_closure("the algorithm")
        model.step_with(gradient, self._list_optional(gradient, alike), self._update)

    def _update(self) -> None:
        """Step the optimizer with the gradients that the parameters have now."""
        self._optimizer.step()

    def _list_optional(self, gradient: Tensor, alike: bool) -> list[bool]:
        """Return for each parameter whether the optimizer skips it if its block of `gradient: (d,)` is all zeros."""
        if alike:
            return self._list_never_used(gradient)
        is_skipped = self.given is not None and self.given.is_skipped
        return [is_skipped or parameter.grad is None for parameter in self.model.parameters]

    def _list_never_used(self, gradient: Tensor) -> list[bool]:
        """Return for each parameter whether no node has had a gradient for it so far; all nodes get the same list."""
        parameters = self.model.parameters
        layout = self.model.layout
        if self._never_used is None:
            is_used = [parameter.grad is not None or parameter in self._optimizer.state for parameter in parameters]
            flags_by_node = self.gather([float(flag) for flag in is_used])
            self._never_used = [not any(flags) for flags in zip(*flags_by_node, strict=True)]
        self._never_used = [
            is_unused and not block.of(gradient).any()
            for is_unused, block in zip(self._never_used, layout, strict=True)
        ]
        return self._never_used

    def _step_optimizer(self, loss: Tensor | None, closure: Closure | None) -> None:
        """Call `step` of the user's optimizer, with the closure if the user gave one and the optimizer takes it.

        The user's loop has evaluated the closure once already. So the optimizer's first evaluation gets that `loss`,
        unless the optimizer has changed the parameters or their gradients before.
        """
        if closure is None or not self._takes_closure:
            self._update()
            return
        versions_at_loss = self._observe_parameters()
        is_first_call = True

        def evaluate() -> Tensor | None:
            nonlocal is_first_call
            is_loss_current = is_first_call and versions_at_loss == self._observe_parameters()
            is_first_call = False
            rank_loss = loss if is_loss_current else closure()
            if self.ranks.size == 1 or rank_loss is None:
                return rank_loss
            number = float(rank_loss.detach() if isinstance(rank_loss, Tensor) else rank_loss)
            (losses,) = self.ranks.agree("a closure", number)
            mean = sum(losses) / len(losses)
            return rank_loss.new_tensor(mean) if isinstance(rank_loss, Tensor) else torch.tensor(mean, device="cpu")

        with torch.enable_grad():
            self._optimizer.step(evaluate)  # type: ignore[arg-type]

    def _observe_parameters(self) -> list[tuple[int, int]]:
        """Return the version of each parameter and of its gradient, which is -1 for a missing gradient.

        The versions change if an optimizer moves the parameters or clears their gradients, as SAM does.
        """
        return [
            (parameter._version, -1 if parameter.grad is None else parameter.grad._version)
            for parameter in self.model.parameters
        ]
