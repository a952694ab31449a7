"""NoLoCo: many local steps, then an outer momentum step with one random other node, without a collective.

With W the mixing matrix, z_i node i's model at its last outer step, and x_i its model after H further local steps:

    every round     x_i+ = x_i - eta g_i(x_i)
    every H-th      m_i+ = alpha m_i + beta sum_j w_ij (x_j - z_j) + gamma (sum_j w_ij z_j - z_i)
                    z_i+ = z_i + m_i+;   x_i = z_i+                                           m = 0 at first

`- eta g` represents the step of the local optimizer, whose state each node keeps across outer steps.

The two sums combine into one, gamma sum_j w_ij v_j with v = z + (beta / gamma) (x - z), so one vector is sent; the
authors' code sends two. With alpha = 0 and beta = gamma = 1 this is D-SGD with local steps.

A node that rejoins after a failure starts z from the model that it receives, and m from 0.

Note: The paper pairs all nodes at random, with weights 1/2: `topology: {name: complete, schedule: random-matchings}`.

Reference: Kolehmainen et al. 2025 (arXiv:2506.10911), whose code has gamma = beta = 0.7 and alpha = 0.5.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.any_mixer import GossipWithAnyMixer
from decentral.algorithms.updates.outer_step import OuterStep
from decentral.algorithms.updates.update_rule import UpdateRule
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class NoLoCoBuffers:
    momentum: Tensor  # (d,) m
    anchor: Tensor  # (d,) z
    is_new: bool


@dataclass(frozen=True, kw_only=True)
class NoLoCoRule(OuterStep):
    outer_lr: float
    outer_momentum: float
    pull: float | None

    def init(self, x: Tensor, peer: Peer) -> NoLoCoBuffers:
        return NoLoCoBuffers(buffer(x), buffer(x).copy_(x), peer.survives)

    def offer_(self, own: NoLoCoBuffers, x: Tensor) -> None:
        if self.pull is not None:
            torch.add((x - own.anchor).mul_(self.outer_lr / self.pull), own.anchor, out=x)

    def move_anchor_(self, own: NoLoCoBuffers, x: Tensor) -> None:
        own.momentum.mul_(self.outer_momentum).add_(x - own.anchor, alpha=self.pull or self.outer_lr)
        own.anchor.add_(own.momentum)


@dataclass(frozen=True, kw_only=True)
class NoLoCo(GossipWithAnyMixer):
    """NoLoCo (Kolehmainen et al. 2025): many local steps, then an outer momentum step with a random other node.

    The pairs are `topology: {name: complete, schedule: random-matchings}`; any other graph works too.
    """

    rule_class: ClassVar[type[UpdateRule]] = NoLoCoRule

    every: Annotated[int, Field(ge=1)] = 50
    """H: rounds between outer steps."""
    outer_lr: Annotated[float, Field(gt=0)] = 0.7
    """beta: learning rate of the outer step, which scales the pair's mean change."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.5
    """alpha: momentum of the outer steps."""
    pull: Annotated[float | None, Field(gt=0)] = None
    """gamma: step size toward the pair's mean model. The default is `outer_lr`."""
