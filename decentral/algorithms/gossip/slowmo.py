"""SlowMo: tau rounds of a base method, then a momentum step along their total change.

With W the mixing matrix, eta the learning rate of the round, g_i(.) node i's minibatch gradient, z the models at the
last slow step and J x the mean of all models:

    every round     x+ = W (x - eta g(x))                      D-SGD; without gossip W = I, which is local SGD
    every tau-th    u+ = beta u + (z - J x) / eta
                    z+ = z - alpha eta u+;   x = z+            u = 0 and z = x before the first round

`- eta g` represents the step of the local optimizer, which keeps its own momentum across slow steps. u is in units of
gradients, and scaled down if eta has risen since the last slow step (`rescale`). beta = 0 with alpha = 1 averages
all models every tau rounds. The mean J x takes an all-reduce over all nodes, which no other gossip method needs.
`average: none` uses x instead, so that nodes only gossip.

Reference: Wang, Tantia, Ballas and Rabbat 2020 (arXiv:1910.00643), Algorithm 1, and SGP-SlowMo-noaverage of section 5.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.common_resets import agree_on_resets
from decentral.algorithms.gossip.any_mixer import GossipWithAnyMixer
from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.errors import ConfigError
from decentral.interface.algorithm import buffer
from decentral.interface.guarantees import EVERYTHING, NOTHING, Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.primitives.weighted_sum import discard_rounding

NEVER = 2**62


@dataclass(slots=True)
class SlowBuffers:
    momentum: Tensor  # (d,) u
    anchor: Tensor  # (d,) z
    lr: float = 0.0  # eta of the last slow step; 0 before the first
    is_new: bool = False  # after a jump, and at first if the run survives failures: x may be another node's


@dataclass(frozen=True, kw_only=True)
class SlowRule(UpdateRule):
    """The local optimizer, beside the buffers of slow steps."""

    guarantees: ClassVar[Guarantee] = EVERYTHING & ~(Guarantee.ABSENCE | Guarantee.SURVIVAL | Guarantee.WHOLE_MODELS)
    follows_resets: ClassVar[bool] = True
    remedy: ClassVar[str] = "use another `mixer`, or average: none"

    gossip: bool
    average: str

    def __post_init__(self) -> None:
        if self.average == "none":
            gained = Guarantee.SURVIVAL | (Guarantee.WHOLE_MODELS if self.gossip else NOTHING)
            object.__setattr__(self, "guarantees", (self.guarantees | gained) & ~Guarantee.EXTRA_GOSSIP)
        else:
            object.__setattr__(self, "needs", Guarantee.ROUNDS)

    def init(self, x: Tensor, peer: Peer) -> SlowBuffers:
        return SlowBuffers(buffer(x), buffer(x).copy_(x), is_new=peer.survives)

    def follow_jump(self, state: GossipState) -> None:
        state.rule.momentum.zero_()
        state.rule.is_new = True

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        if state.rule.is_new:
            state.rule.anchor.copy_(state.x)
            state.rule.is_new = False
        state.local.step(gradient)


@dataclass(frozen=True, kw_only=True)
class SlowMo(Rescaling, GossipWithAnyMixer):
    """SlowMo (Wang et al. 2020): D-SGD or local SGD, with a momentum step along the change of every tau rounds."""

    rule_class: ClassVar[type[UpdateRule]] = SlowRule
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: "has a slow model at each node with average: none, which extra gossip would not update",
        Guarantee.WHOLE_MODELS: (
            "uses such means only with gossip: true and average: none, since one Byzantine node can control an "
            "all-reduce"
        ),
        Guarantee.SURVIVAL: "needs every node for its all-reduce, unless it has average: none",
        Guarantee.OWN_RATES: "needs the same learning rate at all nodes",
    }

    every: Annotated[int, Field(ge=1)] = 48
    """tau: rounds between slow steps."""
    slow_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.5
    """beta: momentum of slow steps; fairscale advises 0.2 for 4 nodes, 0.5 for 8, 0.6 for 16."""
    slow_lr: Annotated[float, Field(gt=0)] = 1.0
    """alpha: learning rate of the slow step. 1 with `slow_momentum: 0` is plain averaging."""
    gossip: bool = True
    """Whether models mix in every round; if not, nodes take only local steps between slow steps."""
    average: Literal["exact", "none"] = "exact"
    """`exact`: an all-reduce averages all models before a slow step. `none`: nodes only gossip."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.gossip and (unused := self.list_additions(self)):
            raise ConfigError(f"found {unused[0]}, which changes nothing with gossip: false; omit it")

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, options.mixer.name if options.mixer else ""]

    @property
    def needs_equal_models(self) -> bool:
        return self.average == "exact"

    @property
    def mixing_period(self) -> int:
        return 1 if self.gossip else NEVER

    async def step(self, state: GossipState, peer: Peer) -> Tensor:
        loss, own = await super().step(state, peer), state.rule
        if (peer.round + 1) % self.every == 0:
            resets = peer.resets.find_in_period(peer.round, self.every)
            if self.average == "exact":
                resets = await agree_on_resets(peer, resets)
                discard_rounding(await peer.all_reduce(state.x), own.anchor, peer.nodes, out=state.x)
            resets.move_(own.anchor, state.x)
            lr = self.follow_rate_(own, state.local.lr, own.momentum)
            own.momentum.mul_(self.slow_momentum).add_(torch.sub(own.anchor, state.x), alpha=1 / lr)
            state.x.copy_(own.anchor.add_(own.momentum, alpha=-self.slow_lr * lr))
        return loss
