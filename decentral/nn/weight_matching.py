"""Weight matching: reorders the hidden units of models, without changing their functions, so that they can be averaged.

In `decentral/nn`, `unit_tracing.py` finds the units, `unit_verification.py` checks them, and `permutation_search.py`
has the matching algorithm and its reference.
"""

from collections.abc import Iterable, Mapping
from copy import copy
from typing import Any, Self
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.interface.peer import Layout, split_vector
from decentral.nn.permutation_search import Permutation, count_moved, permute_tensors, search_permutation
from decentral.nn.unit_verification import find_units

Weights = nn.Module | Mapping[str, Tensor]
"""A module or its `state_dict()`."""


class WeightMatching:
    """The permutable units of an architecture, with which its models are matched (Ainsworth et al. 2022).

    A copy of the model runs on the example inputs. Units that reach an unknown operation keep their order.

    Args:
        model: any model of the architecture; it is neither changed nor kept.
        args, kwargs: example inputs, a small batch that takes every path of `forward`.

    Attributes:
        layers: the sets of units that share a permutation.

    Raises:
        ConfigError: the model has nothing to permute, fails on the inputs, or does not use all trained parameters.

    Example:
        >>> first, second = (nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1)) for _ in range(2))
        >>> mean = decentral.nn.WeightMatching(first, inputs).average([first, second])
    """

    def __init__(self, model: nn.Module, /, *args: Any, **kwargs: Any) -> None:
        if not isinstance(model, nn.Module) or not (args or kwargs):
            found = "no inputs" if isinstance(model, nn.Module) else f"a {type(model).__name__}"
            raise ConfigError(f"found {found}; required: a module and a small batch, as WeightMatching(model, inputs)")
        self.layers = tuple(find_units(model, args, kwargs))
        if not self.layers:
            raise ConfigError(
                f"found no units of {type(model).__name__} that can be permuted; weight matching needs hidden units "
                "between trained linear or convolutional layers: average this model without it"
            )
        names = {name for units in self.layers for name, _ in units.axes}
        self._shapes = {name: tuple(p.shape) for name, p in model.named_parameters() if name in names}
        first: dict[int, str] = {}
        tensors = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
        self._first_names = {name: first.setdefault(id(tensor), name) for name, tensor in tensors}  # of tied weights

    def __repr__(self) -> str:
        counts = " + ".join(str(units.count) for units in self.layers)
        return f"WeightMatching({counts} units, {crc32(repr(self.layers).encode()):08x})"

    @property
    def unit_count(self) -> int:
        """Number of units that can be permuted."""
        return sum(units.count for units in self.layers)

    count_moved = staticmethod(count_moved)

    def match(self, model: Weights, reference: Weights) -> Permutation:
        """Find a permutation that brings a model's parameters closer to a reference's; the identity if none is found.

        Raises:
            ConfigError: one of them has another architecture.
        """
        return search_permutation(self.layers, self._read_parameters(model), self._read_parameters(reference))

    def permute(self, model: Weights, permutation: Permutation) -> dict[str, Tensor]:
        """Return a model's state dict with permuted units; tensors without such units are not copied."""
        tensors = _read_tensors(model)
        names = {name: self._first_names.get(name, name) for name in tensors}
        permuted = permute_tensors({first: tensors[name] for name, first in names.items()}, permutation)
        return {name: permuted[first] for name, first in names.items()}

    def average(self, models: Iterable[Weights]) -> dict[str, Tensor]:
        """Match all models to the first, and return the state dict of their mean. Integer tensors come from the first.

        Raises:
            ConfigError: there is no model, or one has another architecture.
        """
        given = [] if isinstance(models, nn.Module | Mapping) else [_read_tensors(model) for model in models]
        if not given:
            raise ConfigError("found no list of models to average; give one, as in average([first, second])")
        first, *others = given
        matched = [first, *(self.permute(model, self.match(model, first)) for model in others)]
        return {
            name: torch.stack([model[name] for model in matched]).mean(0) if tensor.is_floating_point() else tensor
            for name, tensor in first.items()
        }

    def for_layout(self, layout: Layout) -> Self:
        """Return the matching of those units whose parameters are all in a flat vector.

        Raises:
            ConfigError: there are none.
        """
        shapes, result = {block.name: block.shape for block in layout}, copy(self)
        result._shapes = {name: shape for name, shape in self._shapes.items() if shapes.get(name) == shape}
        absent = self._shapes.keys() - result._shapes.keys()
        result.layers = tuple(units for units in self.layers if absent.isdisjoint(name for name, _ in units.axes))
        if not result.layers:
            raise ConfigError(
                f"found no trained parameter {min(absent)} of shape {self._shapes[min(absent)]}, so no unit can be "
                "permuted; create the WeightMatching from this model, and give the optimizer the parameters of its "
                "layers"
            )
        return result

    def match_vector(self, x: Tensor, reference: Tensor, layout: Layout) -> Permutation:
        """Like `match`, but for flat parameters `(d,)`."""
        return {} if x.is_meta else self.match(split_vector(x, layout), split_vector(reference, layout))

    def permute_vector(self, x: Tensor, permutation: Permutation, layout: Layout) -> Tensor:
        """Return flat parameters `(d,)` with permuted units; `x` itself if none moves."""
        if not count_moved(permutation):
            return x
        permuted = permute_tensors(split_vector(x, layout), permutation)
        return torch.cat([tensor.reshape(-1) for tensor in permuted.values()])

    def _read_parameters(self, model: Weights) -> dict[str, Tensor]:
        tensors = _read_tensors(model)
        for name, shape in self._shapes.items():
            if name not in tensors or tensors[name].shape != shape:
                found = f"{name} of shape {tuple(tensors[name].shape)}" if name in tensors else f"no {name}"
                raise ConfigError(f"found {found}; required: one of shape {shape}; match models of one architecture")
        return {name: tensors[name].detach().cpu().double() for name in self._shapes}


def _read_tensors(model: Weights) -> Mapping[str, Tensor]:
    if not isinstance(model, nn.Module | Mapping):
        raise ConfigError(f"found a {type(model).__name__}; required: a module or its state_dict()")
    return model.state_dict() if isinstance(model, nn.Module) else model
