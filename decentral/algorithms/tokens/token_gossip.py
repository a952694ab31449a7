"""Gossip through tokens: each node trains its own model, and walking models pull them together.

In a round, with x_i node i's model, z_k token k's, g_i the gradient at x_i and p the pull:

    every node            x_i <- x_i - eta g_i(x_i)
    a visit of k to i     d = x_i - z_k;   x_i <- x_i - p d;   z_k <- z_k + p d

`- eta g` represents the step of the local optimizer. A visit preserves the sum of all nodes' and tokens' models, so
only local steps change it; with p = 1/2, the node's model and the token's both become their mean. Only visited nodes
send anything.

Reference: Hendrikx 2022 ("A principled framework for the design and analysis of token algorithms"), in whose manner
tokens are additional vertices of the graph that have no data.
"""

from copy import copy
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class TokenGossip(TokenMethod):
    """Gossip through tokens: each node trains its own model, and walking models pull them together."""

    beyond_paper: ClassVar[tuple[str, ...]] = ("compression", "every")
    replaces_optimizer: ClassVar[bool] = False
    model_walks: ClassVar[bool] = False

    every: Annotated[int, Field(ge=1)] = 1
    """tau: tokens walk once every tau rounds, and nodes take local steps in between."""
    pull: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """p: how far a visit moves the node's model and the token's model toward each other. With 0.5, both become their
    mean."""

    async def step(self, state: Any, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            walking = copy(peer)
            walking.round //= self.every  # tokens count their visits by it
            await super().step(state, walking)
        return loss

    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:  # noqa: ARG002
        drift = (state.x - token.x).mul_(self.pull)
        state.x.sub_(drift)
        token.x.add_(drift)
        return torch.zeros((), device="cpu")
