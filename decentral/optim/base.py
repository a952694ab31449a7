"""What this package's optimizers share: checked groups, closures, and Adam's direction.

They create their state in the first step, not in the constructor, and hold no view of a parameter: before that step
`decentral.wrap` copies node 0's model into the parameters, and gossip moves them to other memory at any time.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.optim.options import BETAS, DECAY, NOT_NEGATIVE, POSITIVE, check_options

Group = dict[str, Any]

_USUAL_OPTIONS = {"betas": BETAS, "eps": POSITIVE, "momentum": DECAY}
"""Ranges of the options that several optimizers have, besides lr and weight_decay."""


class DenseOptimizer(Optimizer, ABC):
    """An optimizer of real parameters with dense gradients, which it leaves as they are, unless it says otherwise."""

    _accepts_complex = False

    def add_param_group(self, param_group: Group) -> None:
        """Add a group of parameters; raise ValueError if one of its options is invalid."""
        options = self.defaults | param_group
        usual = {name: valid for name, valid in _USUAL_OPTIONS.items() if name in self.defaults}
        check_options(options, lr=NOT_NEGATIVE, weight_decay=NOT_NEGATIVE, **usual)
        self._check(options)
        super().add_param_group(param_group)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one step; parameters without a gradient stay as they are.

        Args:
            closure: computes the gradients and returns the loss, which is returned.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for _, _, gradient in self._iterate_gradients():
            if gradient.layout != torch.strided or (gradient.is_complex() and not self._accepts_complex):
                raise RuntimeError(f"found a sparse or complex gradient; {type(self).__name__} needs dense real ones")
        with torch.no_grad():
            self._update()
        return loss

    def _iterate_gradients(self) -> Iterator[tuple[Group, Tensor, Tensor]]:
        """Yield the group, the parameter and the gradient of each parameter that has one."""
        for group in self.param_groups:
            yield from ((group, each, each.grad) for each in group["params"] if each.grad is not None)

    @property
    def _common_state(self) -> dict[str, Any]:
        """State of all parameters together; it is kept with the first one, as torch.optim.LBFGS does."""
        state: dict[str, Any] = self.state[next(each for group in self.param_groups for each in group["params"])]
        return state

    def _check(self, options: Group) -> None:
        """Raise OptionError if an option that only this optimizer has is invalid in a group."""

    @abstractmethod
    def _update(self) -> None:
        """Change the parameters in place."""


def add_weight_decay(gradient: Tensor, parameter: Tensor, group: Group) -> Tensor:
    """Return `gradient + weight_decay parameter`."""
    return gradient.add(parameter, alpha=group["weight_decay"]) if group["weight_decay"] else gradient


def compute_adam_direction(gradient: Tensor, mean: Tensor, square: Tensor, step: int, group: Group) -> Tensor:
    """Update Adam's two moments in place, and return its direction in step 1, 2, ..."""
    beta1, beta2 = group["betas"]
    mean.lerp_(gradient, 1 - beta1)
    square.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
    return mean.div(1 - beta1**step).div_(square.div(1 - beta2**step).sqrt_().add_(group["eps"]))
