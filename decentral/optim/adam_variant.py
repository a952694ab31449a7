"""What AdaBelief and diffGrad share: Adam's options, weight decay and first moment, and steps counted by group."""

from abc import abstractmethod
from math import sqrt
from typing import ClassVar

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group
from decentral.optim.options import OptionError

_GROUP_OPTIONS = {"fixed_decay": False, "ams_bound": False, "foreach": None}
"""Options that only a group can set, as in the package pytorch-optimizer."""
_MISSING_OPTIONS = ("adanorm", "adanorm_r", "adam_debias")
"""Further ones of that package, which are refused."""

_MIN_AVERAGE_LENGTH = 5
"""With `rectify`, steps are those of SGD with momentum while the second moment averages fewer gradients than this."""


class AdamVariant(DenseOptimizer):
    """A variant of Adam. Weight decay that is not decoupled is added to `grad` in place."""

    _accepts_complex = True
    _moments: ClassVar[tuple[str, ...]]
    """Keys of a parameter's state beside `exp_avg`, the second moment first."""
    _unbatched: ClassVar[tuple[str, ...]] = ()
    """Options with which pytorch-optimizer steps one tensor at a time."""

    def __init__(self, params: ParamsT, defaults: Group) -> None:
        super().__init__(params, _GROUP_OPTIONS | defaults)

    def _check(self, options: Group) -> None:
        for name in filter(options.get, _MISSING_OPTIONS):
            raise OptionError(f"found {name}, which only the package pytorch-optimizer has; omit it")

    def _update(self) -> None:
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
        for group, x, gradient in self._iterate_gradients():
            keys = ["exp_avg", *self._moments, *([f"max_{self._moments[0]}"] if group["ams_bound"] else [])]
            if not (state := self.state[x]):
                state.update({key: torch.zeros_like(x) for key in keys})
            if group["weight_decay"] and group["weight_decouple"]:
                self._scale_(x, 1 - group["weight_decay"] * (1 if group["fixed_decay"] else group["lr"]), group)
            elif group["weight_decay"]:
                gradient.add_(x, alpha=group["weight_decay"])
            moments = {key: _view_as_real(state[key]) for key in keys}
            moments["exp_avg"].lerp_(_view_as_real(gradient), 1 - group["betas"][0])
            self._move(_view_as_real(x), _view_as_real(gradient), moments, group)

    @abstractmethod
    def _move(self, x: Tensor, gradient: Tensor, moments: dict[str, Tensor], group: Group) -> None:
        """Update a parameter and its moments in place; `exp_avg` has seen the gradient already."""

    def _scale_(self, tensor: Tensor, factor: float, group: Group) -> Tensor:
        """Multiply in place, by the function that pytorch-optimizer uses: in 16 bits the two round differently."""
        if group["foreach"] is False or any(group[option] for option in self._unbatched):
            return tensor.mul_(factor)
        torch._foreach_mul_([tensor], factor)
        return tensor

    def _bound(self, moments: dict[str, Tensor], group: Group) -> Tensor:
        """Return the second moment; with `ams_bound` its largest values so far, which are updated."""
        key = self._moments[0]
        return moments[f"max_{key}"].clamp_min_(moments[key]) if group["ams_bound"] else moments[key]


def compute_rectification(beta2: float, step: int) -> float | None:
    """Return RAdam's factor of the step, with the second moment's bias correction; None in the first steps."""
    limit, decay = 2 / (1 - beta2) - 1, beta2**step
    length = limit - 2 * step * decay / (1 - decay)
    if length < _MIN_AVERAGE_LENGTH:
        return None
    return sqrt((1 - decay) * (length - 4) / (limit - 4) * (length - 2) / length * limit / (limit - 2))


def _view_as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
