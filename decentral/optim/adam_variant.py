"""What AdaBelief and diffGrad share: Adam's options, weight decay and first moment, and steps counted by group."""

from abc import abstractmethod
from typing import ClassVar

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group
from decentral.optim.options import BETAS, OFF, POSITIVE, check_options

_UNUSED_OPTIONS = {"fixed_decay": False, "ams_bound": False, "foreach": None}
"""Keys that the groups of saved states have, as those of the package pytorch-optimizer do."""


class AdamVariant(DenseOptimizer):
    """A variant of Adam. Weight decay that is not decoupled is added to `grad` in place."""

    _accepts_complex = True
    _moments: ClassVar[tuple[str, ...]]
    """Keys of a parameter's state beside `exp_avg`."""

    def __init__(self, params: ParamsT, defaults: Group) -> None:
        super().__init__(params, _UNUSED_OPTIONS | defaults)

    def _check(self, options: Group) -> None:
        check_options(options, betas=BETAS, eps=POSITIVE, fixed_decay=OFF, ams_bound=OFF)

    def _update(self) -> None:
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
        keys = ("exp_avg", *self._moments)
        for group, x, gradient in self._iterate_gradients():
            if not (state := self.state[x]):
                state.update({key: torch.zeros_like(x) for key in keys})
            if group["weight_decay"] and group["weight_decouple"]:
                scale_(x, 1 - group["weight_decay"] * group["lr"], group)
            elif group["weight_decay"]:
                gradient.add_(x, alpha=group["weight_decay"])
            moments = {key: _view_as_real(state[key]) for key in keys}
            moments["exp_avg"].lerp_(_view_as_real(gradient), 1 - group["betas"][0])
            self._move(_view_as_real(x), _view_as_real(gradient), moments, group)

    @abstractmethod
    def _move(self, x: Tensor, gradient: Tensor, moments: dict[str, Tensor], group: Group) -> None:
        """Update a parameter and its moments in place; `exp_avg` has seen the gradient already."""


def scale_(tensor: Tensor, factor: float, group: Group) -> Tensor:
    """Multiply in place. In 16 bits the two functions round differently; each is used where pytorch-optimizer does."""
    if group["rectify"] or group["foreach"] is False:
        return tensor.mul_(factor)
    torch._foreach_mul_([tensor], factor)
    return tensor


def _view_as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
