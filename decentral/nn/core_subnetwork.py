"""A narrow or low-rank core within a network, trained alternately with the full network, so that both can be deployed.

With p the mask of the core and g the minibatch gradient:

    full step    w+ = w - eta g(w)
    core step    w+ = w - eta p g(p w)

`- eta g` represents the step of the optimizer. A core step leaves all other weights unchanged. It also leaves their
entries unchanged in every existing tensor of the optimizer's state that has the parameter's shape, such as momentum.

A low-rank core needs weights of the form W + U V, from `add_low_rank`; p then masks out each W.

Reference: Mohtashami, Jaggi and Stich 2022 (arXiv:2106.08895), alternating training.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import register_parametrization
from torch.optim import Optimizer

from decentral.interface.optimizer_state import unwrap_optimizer
from decentral.nn.sparsity import Sparsity, Weights, check_option, list_matrices

Index = tuple[slice, ...]
_ALL = slice(None)


@dataclass(frozen=True)
class CoreSubnetwork(Sparsity):
    """Trains the first units of each hidden layer to work without the others.

    A layer's units are the rows of its weight, their entries in the vectors that follow it (bias, normalization), and
    their columns in the next weight, in the order of the model's parameters. The last layer keeps all its units.

    Args:
        width: fraction of each layer's units in the core, rounded; at least one.
        every: one step in `every`, the last, trains only the core. With 1, all steps do.
        deployed: the network to deploy; only its steps update running statistics.
        low_rank: use the factors from `add_low_rank` as the core, instead of a narrow core.
    """

    changes_updates: ClassVar[bool] = True

    width: float = 0.5
    every: int = 2
    deployed: Literal["core", "full"] = "core"
    low_rank: bool = False

    def __post_init__(self) -> None:
        check_option("width", self.width, not self.low_rank or self.width == type(self).width, "none, with low_rank")
        check_option("width", self.width, 0 < self.width <= 1, "a fraction above 0 and up to 1, such as 0.5")
        check_option("deployed", self.deployed, self.deployed in ("core", "full"), "'core' or 'full'")
        least = 1 if self.deployed == "core" else 2
        check_option("every", self.every, self.every >= least, f"{least} or more, to train the {self.deployed} network")

    def locate(self, weights: Weights) -> dict[str, Index]:
        """Return the index of the core in each parameter that it narrows.

        Raises:
            ValueError: there is no hidden layer, or the next layer does not take a layer's outputs.
        """
        names, chosen = list(weights), self.select_names(weights)
        core: dict[str, Index] = {}
        if self.low_rank:
            core = {name: (slice(0),) for name in chosen if name.removesuffix("original") + "0.left" in weights}
            if not core:
                raise ValueError("found no low-rank factors in the model; build it with decentral.nn.add_low_rank")
            return core
        for name, following in pairwise(list_matrices(weights)):
            if name not in chosen:
                continue
            units, inputs = len(weights[name]), weights[following].shape[1]
            is_flattened = weights[name].dim() > 2 and weights[following].dim() == 2
            if inputs % units if is_flattened else inputs != units:
                raise ValueError(
                    f"found {units} rows in {name} and {inputs} columns in {following}; a core narrows layers that "
                    "feed the next one: name those in layers, such as the first of each MLP in a transformer"
                )
            kept = max(1, round(self.width * units))
            between = names[names.index(name) + 1 : names.index(following)]
            core |= {vector: (slice(kept),) for vector in between if weights[vector].shape == (units,)}
            core[name] = slice(kept), core.get(name, (_ALL, _ALL))[1]
            core[following] = _ALL, slice(kept * inputs // units)
        if not core:
            raise ValueError(f"found only the last layer, {chosen[0]}; a core needs a hidden layer to narrow")
        return core

    def is_core_step(self, step: int) -> bool:
        """Return whether a step trains the core alone."""
        return (step + 1) % self.every == 0

    def init_state(self, weights: Weights) -> dict[str, Tensor]:
        self.locate(weights)
        return {}

    def substitute(self, weights: Weights, step: int, state: Weights) -> Weights:  # noqa: ARG002
        return self._narrow(weights) if self.is_core_step(step) else {}

    def updates_statistics(self, step: int) -> bool:
        return self.is_core_step(step) == (self.deployed == "core")

    def deploy(self, weights: Weights) -> Weights:
        return self._narrow(weights) if self.deployed == "core" else {}

    def begin_update(self, weights: Weights, step: int, optimizer: Optimizer) -> Callable[[], None]:
        saved = []
        for name, index in self.locate(weights).items() if self.is_core_step(step) else ():
            weight = weights[name]
            if weight.grad is not None and not weight.grad.is_sparse:
                weight.grad.copy_(_zero_outside(weight.grad, index))
            saved.append((weight, index, {key: tensor.clone() for key, tensor in _find_tensors(optimizer, weight)}))

        # A gradient of 0 is not enough: momentum and weight decay would move the other weights.
        def restore() -> None:
            for weight, index, before in saved:
                for key, tensor in _find_tensors(optimizer, weight):
                    if key in before:
                        before[key][index] = tensor[index]
                        tensor.copy_(before[key])

        inner = unwrap_optimizer(optimizer)
        if inner is optimizer:
            return restore
        # Before Lookahead goes back: with an even k, weights outside the core would otherwise never do so.
        return inner.register_step_post_hook(torch.no_grad()(lambda *_: restore())).remove

    def _narrow(self, weights: Weights) -> Weights:
        return {name: _zero_outside(weights[name], index) for name, index in self.locate(weights).items()}


class _LowRankSum(nn.Module):
    def __init__(self, weight: Tensor, rank: int) -> None:
        super().__init__()
        rows, columns = weight.flatten(1).shape
        self.left = nn.Parameter(weight.new_empty(rows, rank).normal_(std=rank**-0.5))
        self.right = nn.Parameter(weight.new_empty(rank, columns).normal_(std=(3 * columns) ** -0.5))

    def forward(self, weight: Tensor) -> Tensor:
        return weight + (self.left @ self.right).view_as(weight)


def add_low_rank(model: nn.Module, rank: int) -> nn.Module:
    """Replace each linear or convolutional weight W by W + U V, with new random factors, and return the model.

    Call it before the optimizer is built. It skips layers that factors of this `rank` would not make smaller.

    Example:
        >>> model = decentral.nn.add_low_rank(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2)), rank=4)
        >>> core = decentral.nn.CoreSubnetwork(low_rank=True)
        >>> sparse = decentral.nn.SparseTraining(model, torch.optim.SGD(model.parameters()), core)
    """
    check_option("rank", rank, rank >= 1, "1 or more")
    kinds = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d
    for layer in [*model.modules()]:
        if isinstance(layer, kinds) and rank * sum(layer.weight.flatten(1).shape) < layer.weight.numel():
            register_parametrization(layer, "weight", _LowRankSum(layer.weight, rank))
    return model


def _zero_outside(tensor: Tensor, index: Index) -> Tensor:
    narrowed = torch.zeros_like(tensor)
    narrowed[index] = tensor[index]
    return narrowed


def _find_tensors(optimizer: Optimizer, weight: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield a weight and its state of the same shape in the innermost optimizer, each with a lasting key."""

    def search(value: object, key: str) -> Iterator[tuple[str, Tensor]]:
        if isinstance(value, Optimizer):
            inner = [each for each in vars(value).values() if isinstance(each, Optimizer) and each is not value]
            value = inner or value.state.get(weight)  # Lookahead's own copies of weights must not become stale
        if isinstance(value, Tensor) and value.shape == weight.shape and not value.is_sparse:
            yield key, value
        elif isinstance(value, Mapping | list | tuple):
            for name, item in value.items() if isinstance(value, Mapping) else enumerate(value):
                yield from search(item, f"{key}.{name}")

    return search([weight, optimizer], "")
