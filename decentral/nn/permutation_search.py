"""The permutation of a model's units that brings its weights closest to those of a reference.

With A_l the reference's weights of layer l, B_l the model's, and P_l a permutation of that layer's units:

    minimize   sum_l ||A_l - P_l B_l P_(l-1)^T||^2
    repeat     P_l = argmax_P <P, A_l P_(l-1) B_l^T + A_(l+1)^T P_(l+1) B_(l+1)>    a linear assignment

Biases and the scales of norms add terms of the same kind. The descent ends in a local minimum.

Reference: Ainsworth, Hayase and Srinivasa 2022 (Git Re-Basin, arXiv:2209.04836), weight matching, as in the authors'
public code. They visit layers in random order, from the identity. Here the order is
that of the forward pass, and there is a second start, without which even a permuted copy is sometimes missed.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from decentral.nn.unit_tracing import Units

Permutation = dict[Units, Tensor]
"""An order `(count,)` for each set of units: the new unit i is the old unit `order[i]`."""

MAX_SWEEPS = 100
ROUNDING = 1e-12
"""Relative differences up to this size are ties, in which units stay where they are."""


def permute_tensors(tensors: Mapping[str, Tensor], permutation: Permutation) -> dict[str, Tensor]:
    """Return tensors by name with their units permuted; those that have none are not copied."""
    result = dict(tensors)
    for units, order in permutation.items():
        for name, dim in units.axes:
            if name in result:
                tensor = result[name]
                index = torch.arange(tensor.shape[dim], device="cpu").view(units.count, -1)[order].flatten()
                result[name] = tensor.index_select(dim, index.to(tensor.device))
    return result


def invert(permutation: Permutation) -> Permutation:
    """Return the permutation that undoes one."""
    return {units: order.argsort() for units, order in permutation.items()}


def count_moved(permutation: Permutation) -> int:
    """Return the number of units that change their place."""
    return sum(int((order != _build_identity(units)).sum()) for units, order in permutation.items())


def search_permutation(
    layers: Sequence[Units], model: Mapping[str, Tensor], reference: Mapping[str, Tensor]
) -> Permutation:
    """Search on weights in float64 on the CPU; return the identity if nothing is better, or if they are not finite."""
    plain = _Descent(layers, model, reference)
    if not all(tensor.isfinite().all() for tensor in (*model.values(), *reference.values())):
        return plain.permutation
    plain.descend()
    guided = _Descent(layers, model, reference)
    guided.assign_forward()
    if all(torch.equal(guided.permutation[units], plain.permutation[units]) for units in layers):
        return plain.permutation
    guided.descend()
    return (guided if plain.is_improved_by(guided.weights) else plain).permutation


class _Descent:
    """A permutation, and the model's weights with it."""

    def __init__(self, layers: Sequence[Units], model: Mapping[str, Tensor], reference: Mapping[str, Tensor]) -> None:
        self._layers, self._reference = layers, reference
        self.permutation, self.weights = {units: _build_identity(units) for units in layers}, dict(model)

    def assign_forward(self) -> None:
        """Assign each layer once, whatever the present order of those that follow."""
        for index, units in enumerate(self._layers):
            order = self._assign(units, [axis for later in self._layers[index:] for axis in later.axes])
            self._accept(units, order, self._permute(units, order))

    def descend(self) -> None:
        for _ in range(MAX_SWEEPS):
            if not sum(self._improve(units) for units in self._layers):
                return

    def is_improved_by(self, weights: Mapping[str, Tensor]) -> bool:
        """Whether some weights are closer to the reference than the present ones of the same names."""
        new, old = (
            sum(float((each[name] - self._reference[name]).square().sum()) for name in weights)
            for each in (weights, self.weights)
        )
        return new < old * (1 - ROUNDING)

    def _improve(self, units: Units) -> bool:
        order = self._assign(units)
        # The assignment is only a guess if the units are both rows and columns of a matrix, as in x + W x.
        if not count_moved({units: order}) or not self.is_improved_by(weights := self._permute(units, order)):
            return False
        self._accept(units, order, weights)
        return True

    def _permute(self, units: Units, order: Tensor) -> dict[str, Tensor]:
        own = {name: self.weights[name] for name, _ in units.axes if name in self.weights}
        return permute_tensors(own, {units: order})

    def _accept(self, units: Units, order: Tensor, weights: Mapping[str, Tensor]) -> None:
        self.permutation[units] = self.permutation[units][order]
        self.weights.update(weights)

    def _assign(self, units: Units, undecided: Sequence[tuple[str, int]] = ()) -> Tensor:
        """Solve one layer's assignment; weights along `undecided` axes are compared in sorted order."""
        similarity = torch.zeros(units.count, units.count, dtype=torch.float64, device="cpu")
        for name, dim in units.axes:
            if name in self.weights:
                a, b = (each[name].movedim(dim, 0).reshape(units.count, -1) for each in (self._reference, self.weights))
                if any(other == name and along != dim for other, along in undecided):
                    a, b = a.sort().values, b.sort().values
                similarity.addmm_(a, b.T)
        similarity.diagonal().add_(ROUNDING * similarity.abs().max())
        return solve_assignment(similarity.nan_to_num_(0.0, 0.0, 0.0), units.groups)


def solve_assignment(similarity: Tensor, groups: int = 1) -> Tensor:
    """Return the order `(n,)` with the largest sum of `similarity[i, order[i]]` that keeps equal groups together."""
    from scipy.optimize import linear_sum_assignment  # slow to import

    size = len(similarity) // groups
    blocks = similarity.numpy().reshape(groups, size, groups, size).swapaxes(1, 2)
    within = [[linear_sum_assignment(block, maximize=True) for block in row] for row in blocks]
    totals = [[blocks[i, j][within[i][j]].sum() for j in range(groups)] for i in range(groups)]
    partners = linear_sum_assignment(totals, maximize=True)[1]
    return torch.cat([torch.from_numpy(j * size + within[i][j][1]) for i, j in enumerate(partners)])


def _build_identity(units: Units) -> Tensor:
    return torch.arange(units.count, device="cpu")
