"""FRUGAL: AdamW in a subspace of each weight, and signSGD, which has no state, on the rest of its gradient.

    x = (1 - lr weight_decay) x - lr (P^T adam(P g) + sign_scale sign(g - P^T P g))

P has orthonormal rows. It is chosen again every `every` steps, and Adam's state is then reset. Vectors get AdamW.

Reference: Zmushko et al. 2024 (arXiv:2411.07837); the equation is that of the authors' code. Their default subspace is
whole blocks of a transformer; here it is columns, which attains the requested density even in a model with few layers.
"""

from functools import cached_property
from math import ceil
from typing import Literal, get_args

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group, compute_adam_direction
from decentral.optim.options import COUNT, FRACTION, NOT_NEGATIVE, PERIOD, allow, check_options
from decentral.seeding import build_turn_generator

Subspace = Literal["columns", "rows", "coordinates", "blocks", "svd"]


class FRUGAL(DenseOptimizer):
    """Implements FRUGAL. To train embeddings and the output layer with AdamW, as the authors do, give them density 1.

    Args:
        density: the fraction of each weight that gets AdamW, rounded up; with blocks, the fraction of a group's
            weights.
        subspace: random columns, rows, coordinates or whole weights (blocks), or the gradient's first singular vectors.
        every: steps for which a subspace is kept.
        sign_scale: learning rate of signSGD, relative to lr.
        seed: random draws depend only on this seed, the weight's position and its step count, so all nodes draw the
            same subspace.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        density: float = 0.25,
        subspace: Subspace = "columns",
        every: int = 200,
        sign_scale: float = 1.0,
        seed: int = 0,
    ) -> None:
        own = {"density": density, "subspace": subspace, "every": every, "sign_scale": sign_scale, "seed": seed}
        super().__init__(params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, **own})

    def _check(self, options: Group) -> None:
        check_options(options, density=FRACTION, sign_scale=NOT_NEGATIVE)
        check_options(options, subspace=allow(*get_args(Subspace)), every=PERIOD, seed=COUNT)

    def _update(self) -> None:
        for group, x, gradient in self._iterate_gradients():
            state = self.state[x]
            steps = state.get("step", 0)
            if x.ndim < 2 or group["density"] == 1:
                direction = self._step_adam(x, gradient, steps, group)
            else:
                turn, age = divmod(steps, group["every"])
                if age == 0:
                    state.clear()
                direction = self._compute_direction(x, gradient.flatten(1), turn, age, group).reshape(x.shape)
            state["step"] = steps + 1
            x.mul_(1 - group["lr"] * group["weight_decay"]).add_(direction, alpha=-group["lr"])

    def _compute_direction(self, x: Tensor, gradient: Tensor, turn: int, age: int, group: Group) -> Tensor:
        """Return the direction for a gradient `(rows, columns)`, after `age` steps in the subspace of a turn."""
        subspace = group["subspace"]
        if subspace == "svd":
            if gradient.shape[0] > gradient.shape[1]:  # the basis of the shorter side takes less memory
                return self._compute_by_svd(x, gradient.T, age, group).T
            return self._compute_by_svd(x, gradient, age, group)
        if subspace == "blocks":
            weights = [id(each) for each in group["params"] if each.ndim > 1]
            if weights.index(id(x)) in _draw(len(weights), group["density"], group["seed"], turn, 0):
                return self._step_adam(x, gradient, age, group)
            return gradient.sign().mul_(group["sign_scale"])
        gradient, dim = gradient.flatten() if subspace == "coordinates" else gradient, int(subspace == "columns")
        indices = self._select(x, gradient.shape[dim], turn, group)
        inside = self._step_adam(x, gradient.index_select(dim, indices), age, group)
        return gradient.sign().mul_(group["sign_scale"]).index_copy_(dim, indices, inside)

    def _compute_by_svd(self, x: Tensor, gradient: Tensor, age: int, group: Group) -> Tensor:
        state = self.state[x]
        if age == 0:
            # A diverged run must show in its loss, not as an error of the decomposition.
            finite = gradient.to(torch.promote_types(x.dtype, torch.float32)).nan_to_num(0, 0, 0)
            vectors = torch.linalg.svd(finite, full_matrices=False).U[:, : _count(len(gradient), group["density"])]
            state["basis"] = x.new_empty(vectors.shape).copy_(vectors)
        basis: Tensor = state["basis"]
        inside = basis.T @ gradient
        signs = (gradient - basis @ inside).sign_()
        return (basis @ self._step_adam(x, inside, age, group)).add_(signs, alpha=group["sign_scale"])

    def _step_adam(self, x: Tensor, gradient: Tensor, steps: int, group: Group) -> Tensor:
        state = self.state[x]
        if steps == 0:
            state.update(mean=x.new_zeros(gradient.shape), square=x.new_zeros(gradient.shape))
        return compute_adam_direction(gradient, state["mean"], state["square"], steps + 1, group)

    @cached_property
    def _draws(self) -> dict[Tensor, tuple[object, Tensor]]:
        """The last draw of each weight, with its arguments; not state, which load_state_dict casts to floats."""
        return {}

    def _select(self, x: Tensor, size: int, turn: int, group: Group) -> Tensor:
        """Return the indices of a weight's subspace in a turn."""
        arguments = (size, group["density"], group["seed"], turn)
        if x not in self._draws or self._draws[x][0] != arguments:
            place = [id(each) for other in self.param_groups for each in other["params"]].index(id(x))
            self._draws[x] = arguments, _draw(*arguments, place).to(x.device)
        return self._draws[x][1]


def _count(size: int, density: float) -> int:
    return ceil(round(density * size, 6))  # 0.07 * 100 is above 7


def _draw(size: int, density: float, seed: int, turn: int, place: int) -> Tensor:
    generator = build_turn_generator(seed, turn, f"subspace {place}")
    return torch.from_numpy(generator.choice(size, _count(size, density), replace=False)).sort().values
