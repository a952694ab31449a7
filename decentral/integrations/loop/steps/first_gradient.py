"""Checks the first gradient of a wrapped training loop for two common mistakes that training would hide."""

import warnings
from collections.abc import Iterable, Sequence
from math import isfinite, sqrt

import torch
from torch import Tensor

from decentral.errors import find_stack_level
from decentral.interface.double_precision import copy_to_host, squared_norm
from decentral.runtime.launch.world import World

NO_GRADIENT = "the first optimizer.step() found no gradient; call loss.backward() before it and zero_grad() after"
_PIECE = 1 << 18  # numbers; a copy of a whole model in float64 would be the peak of the memory


class FirstGradientCheck:
    """Warns if there is no first gradient, and if neighbors have the same, since they then train on the same samples.

    Node 0 and its neighbors compare their gradients through the store, without waiting for each other.
    """

    def __init__(self, world: World, epoch: int, neighbors: Sequence[int]) -> None:
        self._node = world.rank
        self._store = world.run_store(epoch, "first gradient")
        self._neighbors = [str(neighbor) for neighbor in neighbors]
        self._own: str | None = None
        self._is_compared = not world.speaks_for_job or not neighbors

    def record(self, gradient: Iterable[Tensor]) -> None:
        """Record the gradient of the node's own loss, in parts; only the first call has an effect."""
        if self._own is not None:
            return
        total, norm = fingerprint(*gradient)
        self._own = f"{total!r} {norm!r}"
        self._store.set(str(self._node), self._own)
        self._is_compared |= norm == 0 or not isfinite(norm)
        if norm == 0:
            warnings.warn(NO_GRADIENT, stacklevel=find_stack_level())

    def compare(self) -> None:
        """Compare node 0's gradient with those of its neighbors as soon as all are recorded."""
        if self._is_compared or not self._store.check(self._neighbors):
            return
        self._is_compared = True
        alike = [neighbor for neighbor in self._neighbors if self._store.get(neighbor).decode() == self._own]
        if alike:
            warnings.warn(
                f"nodes 0 and {alike[0]} computed the same first gradient, so they seem to train on the same samples; "
                "give each node its own, such as by DistributedSampler(data, decentral.size(), decentral.rank())",
                stacklevel=find_stack_level(),
            )


def fingerprint(*vectors: Tensor) -> tuple[float, float]:
    """Return the sum and the norm of a vector, or of its parts, which identify it in practice."""
    pieces = [piece for vector in vectors for piece in torch.split(vector, _PIECE)]
    return sum(float(copy_to_host(piece).sum()) for piece in pieces), sqrt(sum(map(squared_norm, pieces)))
