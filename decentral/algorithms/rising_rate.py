"""For methods that divide a change of the model by the learning rate, and keep the quotient in a buffer.

A change has a part that does not fall with the rate eta: what mixing or compression adds. So the buffer b grows like
1 / eta as eta nears 0. That does no harm while steps are eta b, but a later, larger eta multiplies it. Hence, before a
round with eta after one with eta':

    b <- min(1, eta' / eta) b

The change eta b that a buffer stands for then never grows by a change of the rate. While the rate is constant or falls,
this is the paper's recursion.
"""

from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

MIN_LR = 1e-8
"""Smallest learning rate by which a difference of models is divided."""


class StateWithRate(Protocol):
    lr: float  # eta', at least MIN_LR; 0 before the first round


@dataclass(frozen=True, kw_only=True)
class Rescaling:
    """A method or an update rule whose buffers hold changes of the model divided by the learning rate."""

    rescale: bool = True
    """Whether the method's buffers are divided by the factor of any increase in the learning rate. false gives the
    paper's recursion, which can diverge if the learning rate rises again from near 0."""

    def follow_rate_(self, state: StateWithRate, lr: float, *buffers: Tensor) -> float:
        """Return this round's learning rate, at least MIN_LR, and scale the buffers down if it has risen."""
        lr = max(lr, MIN_LR)
        if self.rescale and 0 < state.lr < lr:
            for buffer in buffers:
                buffer.mul_(state.lr / lr)
        state.lr = lr
        return lr
