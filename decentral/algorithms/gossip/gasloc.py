"""GASLoC: many local steps, then one outer step of gossip and momentum, without any collective.

With W = I - alpha Lambda the mixing matrix, Lambda the graph's Laplacian, z_i node i's model at its last outer step,
and x_i its model after H further local steps:

    every round     x_i+ = x_i - eta g_i(x_i)
    every H-th      y_i+ = z_i + lr (x_i - z_i)
                    z_i+ = sum_j w_ij y_j+ + gamma (y_i+ - y_i);   x_i = z_i+                  y = z before the first

`- eta g` represents the step of the local optimizer, whose state each node keeps across outer steps. With
`momentum_of: mixed`, momentum applies to the mixed models: u_i+ = sum_j w_ij y_j+ and z_i+ = u_i+ + gamma (u_i+ - u_i).

On the complete graph, the mean of all z equals DiLoCo's model with outer_lr = lr and outer_momentum = gamma:
both are Nesterov's y+ + gamma (y+ - y). With `momentum_of: own`, as in the paper, nodes still differ by gamma
(y_i+ - y_i), so their gradients are taken at different points; with `mixed`, every node's model equals DiLoCo's.
gamma = 0, lr = 1 is local-step D-SGD.

`mixed` diverges if W has an eigenvalue l_n < -1 / (1 + 2 gamma): disagreement along it obeys r^2 - (1 + gamma) l
r + gamma l = 0, whose smallest root is -1 at that bound. `own` has |r| < 1 for all l in (-1, 1). If W changes from turn
to turn, neither is safe: on random pairs of 32 nodes, gossip alone multiplies disagreement per turn by 0.88 with
gamma = 0.5, by 0.99 with 0.7, by 1.03 with 0.8 and by 1.08 with 0.9.

A node that rejoins after a failure starts z and y from the model that it receives.

Note: `momentum_of: mixed` diverges if the mixing matrix has an eigenvalue below -1 / (1 + 2 `outer_momentum`).

Reference: Cagnasso, Belilovsky and Oyallon 2026 (arXiv:2606.11081).
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.any_mixer import GossipWithAnyMixer
from decentral.algorithms.updates.outer_step import OuterStep
from decentral.algorithms.updates.update_rule import UpdateRule
from decentral.errors import ConfigError
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer
from decentral.interface.resets import Resets
from decentral.topology.lazy_mixing import EIGENVALUE_TOLERANCE, least_eigenvalue
from decentral.topology.topology import Topology

SAFE_MOMENTUM = 0.6
"""Largest momentum without a warning if the mixing matrix changes, or the mixer lags."""


@dataclass(slots=True)
class GASLoCBuffers:
    anchor: Tensor  # (d,) z
    before: Tensor  # (d,) y or u
    is_new: bool


@dataclass(frozen=True, kw_only=True)
class GASLoCRule(OuterStep):
    outer_lr: float
    outer_momentum: float
    momentum_of: str

    def init(self, x: Tensor, peer: Peer) -> GASLoCBuffers:
        return GASLoCBuffers(buffer(x).copy_(x), buffer(x).copy_(x), peer.survives)

    def follow_resets_(self, own: GASLoCBuffers, x: Tensor, resets: Resets) -> None:
        resets.move_(own.anchor, x, own.before)

    def offer_(self, own: GASLoCBuffers, x: Tensor) -> None:
        x.copy_(own.anchor.lerp_(x.to(own.anchor.dtype), self.outer_lr))
        if self.momentum_of == "own":
            self._keep_change(own, x)

    def move_anchor_(self, own: GASLoCBuffers, x: Tensor) -> None:
        if self.momentum_of == "mixed":
            self._keep_change(own, x)
        own.anchor.mul_(self.outer_momentum).add_(x)

    def _keep_change(self, own: GASLoCBuffers, x: Tensor) -> None:
        torch.sub(x, own.before, out=own.anchor)
        own.before.copy_(x)


@dataclass(frozen=True, kw_only=True)
class GASLoC(GossipWithAnyMixer):
    """GASLoC (Cagnasso et al. 2026): many local steps, then gossip with momentum; DiLoCo without a collective."""

    rule_class: ClassVar[type[UpdateRule]] = GASLoCRule

    every: Annotated[int, Field(ge=1)] = 50
    """H: rounds between outer steps."""
    outer_lr: Annotated[float, Field(gt=0)] = 0.7
    """lr: learning rate of the outer step, which scales the change made by the local steps."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """gamma: momentum of the outer steps; at most 0.6 if links change from round to round, as in random pairs."""
    momentum_of: Literal["own", "mixed"] = "own"
    """What the momentum applies to: each node's own model, as in the paper, or the mixed models."""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        graph, warning = super().adapt_topology(graph)
        if self.momentum_of == "mixed" and graph.schedule.period == 1 and graph.schedule.kind == "symmetric":
            bound, last = -1 / (1 + 2 * self.outer_momentum), least_eigenvalue(graph)
            if last <= bound + EIGENVALUE_TOLERANCE:
                raise ConfigError(
                    f"the mixing matrix of {graph.name} has the eigenvalue {last:.4f}, and GASLoC with momentum_of: "
                    f"mixed and outer_momentum {self.outer_momentum:g} needs all above {bound:.4f}; use "
                    "topology.scaling: lazy, which is (I+W)/2, or momentum_of: own"
                )
        if graph.schedule.period != 1 and self.outer_momentum > SAFE_MOMENTUM:
            return graph, (
                f"{graph.name} changes from turn to turn, so outer_momentum {self.outer_momentum:g} may drive nodes "
                f"apart, as it does on random pairs from 0.8 on; use {SAFE_MOMENTUM:g} or less"
            )
        if self.parts[1].has_memory and self.outer_momentum > SAFE_MOMENTUM:
            return graph, (
                "a gossip operator with state, such as public copies, may lag behind the models, so outer_momentum "
                f"{self.outer_momentum:g} may drive nodes apart; use {SAFE_MOMENTUM:g} or less"
            )
        return graph, warning
