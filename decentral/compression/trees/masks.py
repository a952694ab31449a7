"""Finds the parameters whose gradient is masked, so that their zeros can be kept.

The norms keep only whole rows and columns of zeros. The rotation gives any other zero an error, and Adam would turn
that into a full step. So for a masked parameter the nodes also send one bit for each element, and the mean is zero
wherever all their gradients are. The mask may then change freely. A parameter counts as masked from the step in which
all nodes find the same one of these signs:

    it has a gradient hook, or its weights have scattered zeros at which its gradient is zero too
    its gradient has scattered zeros, and those are the same on all nodes

A wrong guess costs only these bits. But a search waits for the GPU. So a node searches a parameter in its first step
and when its hooks change, and in CPU memory also when the zeros among its weights do.
"""

from collections.abc import Callable
from typing import NamedTuple
from zlib import crc32

from torch import Tensor

from decentral.compression.trees.matrix import Matrix
from decentral.primitives.bits import pack_bits, unpack_bits

LEAST_SHARE = 1 / 128
"""Of a parameter's elements; fewer scattered zeros are taken for chance."""
SAMPLED_WEIGHTS = 256
_DECLARED = 0
"""The signature of a mask that a hook or the weights give away."""
_SIGNATURES = 1 << 15


class Weights(NamedTuple):
    """What a node knows of a parameter, or of its shard of one.

    Attributes:
        number: tells the parameter from the others of the model.
        hooks: how many of the script's hooks can change its gradient.
        read: returns its values `(size,)`, in the order of its gradient.
    """

    number: int
    hooks: int
    is_cpu: bool
    read: Callable[[], Tensor]


class Masks:
    """What a node has found out about masks. It is no part of a saved state, since it must be the same on all nodes.

    Attributes:
        sizes: the bytes of the bits of each masked parameter, by its number.
    """

    def __init__(self) -> None:
        self.sizes: dict[int, int] = {}
        self._searched: dict[int, tuple[int, int]] = {}  # by number, the hooks and sampled zeros of the last search
        self._searches = True

    def assume(self, sizes: dict[int, int]) -> None:
        """Take the `sizes` of another node, and search nothing from now on."""
        self.sizes = sizes
        self._searches = False

    def is_due(self, weights: Weights, matrix: Matrix) -> bool:
        """Return whether a parameter must be searched in this step, and remember that it has been."""
        if min(matrix) < 2 or weights.number in self.sizes or not self._searches:
            return False
        signs = (weights.hooks, _count_sampled_zeros(weights.read()) if weights.is_cpu else 0)
        is_due = self._searched.get(weights.number) != signs
        self._searched[weights.number] = signs
        return is_due


def find_signature(weights: Weights, gradient: Tensor) -> int | None:
    """Return a number for the signs of a mask in `gradient: (rows, columns)`; None if there are none."""
    if weights.hooks:
        return _DECLARED
    if gradient.all():
        return None
    has_gradient = gradient.bool()
    has_weight = weights.read().bool().view(gradient.shape).to(gradient.device)
    if _has_scattered_zeros(has_weight) and not (has_gradient > has_weight).any():
        return _DECLARED
    if _has_scattered_zeros(has_gradient):
        return crc32(pack_support(has_gradient.view(-1)).cpu().numpy().tobytes()) % _SIGNATURES
    return None


def pack_support(values: Tensor) -> Tensor:
    """Return one bit for each of `values: (size,)`, which is set unless the value is zero, as uint8."""
    return pack_bits.definition(values.bool(), 1)  # the loop would make a step wait for numba


def unpack_zeros(support: Tensor, size: int) -> Tensor:
    """Return `(size,)` bool, which is True where `pack_support` has found a zero."""
    return unpack_bits.definition(support, 1, size).logical_not()


def _has_scattered_zeros(is_nonzero: Tensor) -> bool:
    """Return whether a matrix has many zeros outside its rows and columns of zeros."""
    crossings = int(is_nonzero.any(1).sum()) * int(is_nonzero.any(0).sum())
    return crossings - int(is_nonzero.count_nonzero()) >= LEAST_SHARE * is_nonzero.numel()


def _count_sampled_zeros(values: Tensor) -> int:
    sample = values[:: len(values) // SAMPLED_WEIGHTS | 1]  # an odd stride meets all places of a pattern such as 2:4
    return len(sample) - int(sample.count_nonzero())
