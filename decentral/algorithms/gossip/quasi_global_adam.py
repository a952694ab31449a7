"""QG-DAdam: Adam whose two moments are those of the models' total change in a round, mixing included.

With W the mixing matrix, eta the learning rate, t = 1, 2, ... the round and g_i node i's minibatch gradient at x_i,
weight decay included; products, roots and quotients are elementwise:

    m_i  = beta1 mhat_i + (1 - beta1) g_i;    v_i = beta2 vhat_i + (1 - beta2) g_i^2
    x_i+ = sum_j w_ij (x_j - eta / (1 - beta1^t) m_j / (sqrt(v_j / (1 - beta2^t)) + epsilon))
    dhat = (x - x+) / (||x - x+|| + 1e-8)          the norm is of the whole flat model
    mhat+ = beta1 mhat + (1 - beta1) dhat;         vhat+ = beta2 vhat + (1 - beta2) dhat^2

This is variant `paper`. The authors' code has three files that differ from it and from each other. Its option
`--optimizer decentralized_qg_adam` runs the first; nothing in it runs the others:

    sum                  decentralized_qg_adam.py: g enters m with weight 1 instead of 1 - beta1
    normalized-columns   decentralized_qg_adam_v1.py: g is divided by the norm of its output channel, or in a matrix by
                         that of its column, which is an input
    local                decentralized_qg_adam_v2.py: m is kept and not replaced by mhat, so it is the node's own

`normalized` takes the output channels of matrices too, which are their rows. No published program does.

Reference: Lin, Karimireddy, Stich and Jaggi 2021 (arXiv:2102.04761), Algorithm 2.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.peer import Layout, Peer

TINY = 1e-8
"""Added to a norm before dividing by it."""

Variant = Literal["paper", "sum", "normalized", "normalized-columns", "local"]


@dataclass(slots=True)
class AdamState(State):
    first: Tensor  # (d,) mhat; m of variant local
    second: Tensor  # (d,) vhat
    half: Tensor  # (d,) scratch: what is sent, then x+


@dataclass(frozen=True, kw_only=True)
class QuasiGlobalAdam(Algorithm):
    """QG-DAdam (Lin et al. 2021): Adam whose two moments are those of the difference of mixed models."""

    replaces_optimizer: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Decay of the first moment."""
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999
    """Decay of the second moment."""
    epsilon: Annotated[float, Field(gt=0)] = 1e-8
    """Added to the root of the second moment."""
    variant: Variant = "paper"
    """paper: Algorithm 2, where the gradient enters the first moment with weight 1 - beta1. sum: with weight 1, as in
    the authors' decentralized_qg_adam.py. normalized-columns: as paper, after dividing the gradient of each output
    channel, or column of a matrix, by its norm, as in their _v1.py; normalized takes rows of matrices. local: the first
    moment is the node's own, as in their _v2.py."""

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def needs_whole_model(self) -> bool:
        return self.variant.startswith("normalized")

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    def init(self, x: Tensor, peer: Peer) -> AdamState:
        local = self.local.bind(x, peer.layout)
        return AdamState(x=x, local=local, first=buffer(x), second=buffer(x), half=buffer(x))

    async def step(self, state: AdamState, peer: Peer) -> Tensor:
        x, beta1, beta2, t = state.x, self.beta1, self.beta2, peer.round + 1
        loss, gradient = await peer.gradient(x)
        if self.variant.startswith("normalized"):
            normalize_(gradient, peer.layout, by_columns=self.variant == "normalized-columns")
        g = state.local.decay_(gradient)
        first = state.first.mul_(beta1) if self.variant == "local" else state.first * beta1
        first.add_(g, alpha=1 if self.variant == "sum" else 1 - beta1)
        second = (state.second * beta2).addcmul_(g, g, value=1 - beta2)
        denominator = second.div_(1 - beta2**t).sqrt_().add_(self.epsilon)
        torch.addcdiv(x, first, denominator, value=-state.local.lr / (1 - beta1**t), out=state.half)
        await peer.mix_(peer.meter.mark(state.half))
        change = x.sub_(state.half)
        change.div_(peer.compute_norm(change) + TINY)
        if self.variant != "local":
            state.first.mul_(beta1).add_(change, alpha=1 - beta1)
        state.second.mul_(beta2).addcmul_(change, change, value=1 - beta2)
        x.copy_(state.half)
        return loss


def normalize_(gradient: Tensor, layout: Layout, by_columns: bool = False) -> None:
    """Divide each output channel of `gradient: (d,)` by its norm; a block of one dimension is a single channel.

    Args:
        by_columns: divide the columns of blocks of two dimensions instead.
    """
    for block in layout:
        rows = block.of(gradient)
        takes_columns = by_columns and rows.dim() == 2
        rows = rows.view(rows.shape[0], -1) if rows.dim() > 1 else rows.view(1, -1)
        rows.div_(rows.norm(dim=0 if takes_columns else 1, keepdim=True) + TINY)
