"""An exchange that travels during several local steps, with any update rule and any mixer that has rounds.

With `overlap = s`, the mixing of round k is that of the models before round k - s + 1. With U the update and M the
mixing:

    x^(k+1) = U(x^k) + M(x^(k-s+1)) - x^(k-s+1)

s = 1 is adapt-while-communicate. Since s <= tau, one exchange travels at a time. Its changes sum to 0 over all nodes,
so the averaged model is the same with and without them: an evaluation, or the end of a run, needs none of them.
"""

from copy import copy
from dataclasses import dataclass
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.updates.update_rule import GossipState
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.interface.resets import ResetPhase

OverlapSteps = Annotated[int, Field(ge=0)]
OVERLAP_LIMITS: Limits = dict.fromkeys(
    (Guarantee.SURVIVAL, Guarantee.ABSENCE, Guarantee.EXTRA_GOSSIP),
    "keeps an exchange in flight between rounds, unless `overlap` is at most 1",
)


@dataclass(slots=True)
class TravelingExchange:
    pending: Any  # what the mixer's `start` has returned
    first_round: int
    is_outdated: bool = False  # whether the model has been replaced since


@dataclass(slots=True)
class OverlapState(GossipState):
    exchange: TravelingExchange | None = None
    snapshot: Tensor | None = None  # (d,) x as it was sent; only for mixers that read it again


def check_overlap(overlap: int, every: int, order: str, mixer: Mixer, mixer_name: str) -> None:
    """Raise ConfigError unless a positive `overlap` fits the other options."""
    found = f"found `overlap: {overlap}` with"
    if overlap > every:
        raise ConfigError(
            f"{found} `every: {every}`, but an exchange must end before the next begins; give `every: {overlap}` or "
            "more, or a smaller `overlap`"
        )
    if order == "combine-then-adapt":
        raise ConfigError(f"{found} `order: {order}`, which waits before the gradient; omit `order`")
    if mixer.is_asynchronous or not mixer.sends_whole_model:
        raise ConfigError(f"{found} {mixer_name}, which has a timing of its own; omit `overlap`")


async def begin_exchange(state: OverlapState, mixer: Mixer, peer: Peer, turn: int, last_round: int) -> None:
    """Send the model, before a gradient, for the mixing at the end of `last_round`."""
    sent = state.x
    if mixer.rereads_sent_model:
        state.snapshot = sent.clone() if state.snapshot is None else state.snapshot.copy_(sent)
        sent = peer.meter.mark(state.snapshot)
    # Compressors draw their random numbers by the round, which must be the one in which the message is decoded.
    later_peer = copy(peer)
    later_peer.round = last_round
    state.exchange = TravelingExchange(await mixer.start(state.mixer, sent, later_peer, turn), peer.round)


async def end_exchange(state: OverlapState, mixer: Mixer, peer: Peer, turn: int) -> None:
    """Add the change by mixing to x, but not to parameters that were reset or replaced since they were sent."""
    x = state.x
    exchange = state.exchange
    assert exchange is not None
    state.exchange = None
    sent = x if state.snapshot is None else state.snapshot
    pending = await mixer.wait(state.mixer, sent, exchange.pending, peer, turn)
    resets = peer.resets.find(range(exchange.first_round, peer.round + 1), ResetPhase.BEFORE_STEP)
    if not exchange.is_outdated and not resets.touches(slice(0, len(x))):
        await mixer.apply_(state.mixer, x, pending, peer, turn)
        return
    change = torch.zeros_like(x)
    await mixer.apply_(state.mixer, change, pending, peer, turn)  # public copies take every message
    if not exchange.is_outdated:
        x.add_(resets.zero_(change))
