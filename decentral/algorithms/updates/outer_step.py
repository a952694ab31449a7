"""Update rules with an outer step: local steps from an anchor z, and in rounds that mix a step from there."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.guarantees import EVERYTHING, Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.interface.resets import Resets

OUTER_LIMITS: Limits = {
    Guarantee.EXTRA_GOSSIP: ("starts its outer steps from a separate model, which extra gossip would not update")
}


@dataclass(frozen=True, kw_only=True)
class OuterStep(UpdateRule, ABC):
    """A rule whose state has `anchor: (d,)`, and `is_new` after a jump, and at first if the run survives failures."""

    guarantees: ClassVar[Guarantee] = EVERYTHING & ~Guarantee.EXTRA_GOSSIP
    limits: ClassVar[Limits] = OUTER_LIMITS
    observes_mixing: ClassVar[bool] = True
    follows_resets: ClassVar[bool] = True

    every: int = 1

    @abstractmethod
    def offer_(self, own: Any, x: Tensor) -> None:
        """Replace the model after the local steps by the one that is mixed."""

    @abstractmethod
    def move_anchor_(self, own: Any, x: Tensor) -> None:
        """Take the outer step, given the mixed model."""

    def follow_resets_(self, own: Any, x: Tensor, resets: Resets) -> None:
        """Move the anchor to the model in the parameters that were reset since the last outer step."""
        resets.move_(own.anchor, x)

    def follow_jump(self, state: GossipState) -> None:
        state.rule.is_new = True

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:
        if state.rule.is_new:  # x may be another node's
            state.rule = self.init(state.x, peer)
            state.rule.is_new = False
        state.local.step(gradient)
        if mixes:
            self.follow_resets_(state.rule, state.x, peer.resets.find_in_period(peer.round, self.every))
            self.offer_(state.rule, state.x)

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        if mixes:
            self.move_anchor_(state.rule, state.x)
            state.x.copy_(state.rule.anchor)
