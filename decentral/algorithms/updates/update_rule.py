"""The interface of update rules, and the plainest one: a step of the local optimizer."""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from decentral.interface.algorithm import State
from decentral.interface.effects import PieceWork
from decentral.interface.guarantees import EVERYTHING, NOTHING, Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(slots=True)
class GossipState(State):
    """The State of a method that is made of parts."""

    rule: Any  # what the update rule's `init` has returned
    mixer: Any  # what the mixer's has

    earlier_scratch: ClassVar[frozenset[str]] = frozenset({"ahead", "change", "drift", "half", "message", "sent"})
    """Releases stored the fields of both parts in the State itself, and among them these, which nobody needs."""


@dataclass(frozen=True, kw_only=True)
class UpdateRule:
    """Steps `state.x` in place with the node's own gradient; this one lets the local optimizer do it.

    A rule is a frozen dataclass of options; what it keeps between rounds is `state.rule`.
    """

    guarantees: ClassVar[Guarantee] = EVERYTHING
    needs: ClassVar[Guarantee] = NOTHING
    remedy: ClassVar[str] = "use another `mixer`"  # if its needs are not met
    limits: ClassVar[Limits] = {}
    replaces_optimizer: ClassVar[bool] = False
    observes_mixing: ClassVar[bool] = False
    follows_resets: ClassVar[bool] = False

    @property
    def reads_gradient(self) -> bool:
        """Whether `update_` does more with the gradient than pass it to the local optimizer."""
        return type(self).update_ is not UpdateRule.update_

    def init(self, x: Tensor, peer: Peer) -> Any:  # noqa: ARG002
        """Return the rule's state: None, or a dataclass of tensors and numbers."""
        return None

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        """Step with `gradient: (d,)`, which may be overwritten; `mixes` says whether this round mixes."""
        state.local.step(gradient)

    def split_update(self, state: GossipState, gradient: Tensor) -> PieceWork | None:  # noqa: ARG002
        """Return what replaces `update_` and `observe` in a round that mixes piece by piece; None to call those.

        The work steps each piece of `state.x` with `gradient: (d,)` just before it is sent.
        """
        return None

    def follow_jump(self, state: GossipState) -> None:
        """Take note, before `update_`, that x has been replaced by another node's model, which is no progress."""

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:
        """End the round; since `update_` began, x has changed by the step and by mixing."""
