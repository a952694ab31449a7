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
_PIECE = 1 << 18
"""Numbers that `fingerprint` converts at a time. A float64 copy of a whole model would raise the peak memory."""


class FirstGradientCheck:
    """Warns if the first step has no gradient, or if two neighbors compute the same first gradient.

    Equal gradients suggest that the nodes train on the same samples. Only node 0 compares its gradient with those of
    its neighbors. The nodes publish fingerprints in the store, so no node waits for another.

    Args:
        epoch: number of the model among those that the job has wrapped.
        neighbors: the neighbors of this node.
    """

    def __init__(self, world: World, epoch: int, neighbors: Sequence[int]) -> None:
        self._node = world.rank
        self._store = world.run_store(epoch, "first gradient")
        self._neighbors = [str(neighbor) for neighbor in neighbors]
        self._fingerprint: str | None = None  # of this node's first gradient
        self._is_done = not world.speaks_for_job or not neighbors  # whether nothing is left to compare

    def record(self, gradient: Iterable[Tensor]) -> None:
        """Publish the fingerprint of this node's gradient, given in parts. Only the first call has an effect."""
        if self._fingerprint is not None:
            return
        total, norm = fingerprint(*gradient)
        self._fingerprint = f"{total!r} {norm!r}"
        self._store.set(str(self._node), self._fingerprint)
        if norm == 0 or not isfinite(norm):  # such gradients may be equal although the samples differ
            self._is_done = True
        if norm == 0:
            warnings.warn(NO_GRADIENT, stacklevel=find_stack_level())

    def compare(self) -> None:
        """Compare node 0's gradient with its neighbors' once all are published. Call this after each step."""
        if self._is_done or not self._store.check(self._neighbors):
            return
        self._is_done = True
        matches = [neighbor for neighbor in self._neighbors if self._store.get(neighbor).decode() == self._fingerprint]
        if matches:
            warnings.warn(
                f"nodes 0 and {matches[0]} computed the same first gradient, so they seem to train on the same "
                "samples; give each node its own, such as by "
                "DistributedSampler(data, decentral.size(), decentral.rank())",
                stacklevel=find_stack_level(),
            )


def fingerprint(*vectors: Tensor) -> tuple[float, float]:
    """Return the sum and the norm of a vector, given whole or in parts. In practice, they identify the vector."""
    pieces = [piece for vector in vectors for piece in torch.split(vector, _PIECE)]
    total = sum(float(copy_to_host(piece).sum()) for piece in pieces)
    norm = sqrt(sum(map(squared_norm, pieces)))
    return total, norm
