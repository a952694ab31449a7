"""LEAD with loopless SVRG: linear convergence on strongly convex problems, with minibatches and compressed messages.

For linear convergence at a constant learning rate eta, the optimum must be a fixed point at which no noise is left.
With W the mixing matrix and C an unbiased compressor, stacked by nodes:

1. The nodes' own gradients are not 0 at the optimum. A dual variable D of the constraint (I - W) X = 0 cancels them:

       Y = X - eta (G + D);    D+ = D + gamma / (2 eta) (I - W) Yhat;    X+ = X - eta (G + D+)

2. The error of C grows with its argument. So nodes send the difference to a shift H, which learns Y:

       Yhat = H + C(Y - H);    H+ = H + alpha (Yhat - H)

3. The gradient g of a minibatch differs from the full gradient F'. The same difference at an anchor A cancels this:

       A = X at first, and then with probability p;    G = g(X) - g(A) + F'(A)

Parts 1 and 2 are LEAD; part 3 is loopless SVRG (Kovalev, Horvath and Richtarik 2020). Here the anchor moves before
the round's estimate and not after it, so that a round needs either g(A) or F'(A). With p = 1, or with full batches,
this is LEAD with exact gradients. Dropout, random transforms and batch normalization leave noise in G.

Note: The paper's equations were not available. This iteration is derived from the paper's claim, so it may differ from
theirs, and their constants do not apply.

Reference: Kovalev, Koloskova, Jaggi, Richtarik and Stich 2021 (arXiv:2011.01697), who claim linear convergence with
compressed messages.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.lead import LEAD, LEADState
from decentral.interface.algorithm import buffer
from decentral.interface.peer import LossAndGradient, Peer
from decentral.seeding import build_turn_generator


@dataclass(slots=True)
class AnchoredState(LEADState):
    anchor: Tensor  # (d,) A
    full_gradient: Tensor  # (d,) F'(A)
    has_anchor: bool = False  # not told by the round: a node that rejoins begins in a later one


@dataclass(frozen=True, kw_only=True)
class LEADLSVRG(LEAD):
    """LEAD with loopless SVRG: exact with non-IID data, unbiased compression, minibatches and a constant `lr`.

    It uses the learning rate and the weight decay of the experiment's `optimizer:` section.
    """

    needs_samples: ClassVar[bool] = True

    refresh: Annotated[float, Field(gt=0, le=1)] = 0.05
    """p: probability that a round computes the full gradient. Use about `batch_size` divided by the number of samples
    per node."""

    def init(self, x: Tensor, peer: Peer) -> AnchoredState:
        lead = super().init(x, peer)
        return AnchoredState(x, lead.local, lead.copy, lead.dual, lead.ahead, anchor=x.clone(), full_gradient=buffer(x))

    async def _estimate_gradient(self, state: AnchoredState, peer: Peer) -> LossAndGradient:
        loss, gradient = await peer.gradient(state.x)  # in every round, for the loss and the running statistics
        # One coin for all nodes: with a coin each, most rounds would wait for some node's full gradient.
        if state.has_anchor and build_turn_generator(peer.seed, peer.round, "anchor").random() >= self.refresh:
            _, at_anchor = await peer.gradient(state.anchor, again=True)
            return LossAndGradient(loss, gradient.sub_(at_anchor).add_(state.full_gradient))
        _, full = await peer.full_gradient(state.x)
        state.anchor.copy_(state.x)
        state.full_gradient.copy_(full)
        state.has_anchor = True
        return LossAndGradient(loss, full)
