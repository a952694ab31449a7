"""Walkman: ADMM by a walking token; exact with non-IID data at a constant learning rate.

At node i, with the token's x, the node's y_i and z_i, alpha the learning rate, n nodes and f_i the node's loss:

    gradient    y+ = x + z - alpha grad f_i(y)
    proximal    y+ = argmin_y f_i(y) + 1/(2 alpha) |y - (x + z)|^2
    z+ = z + x - y+
    x+ = x + [(y+ - z+) - (y - z)] / n

The dual variables z_i are scaled, and the penalty is beta = 1 / alpha. Before the first visit y_i = x and z_i = 0, so
x = mean_i (y_i - z_i), which every visit preserves. The method converges linearly if the f_i are strongly convex and
alpha is small: 1 / alpha above 2 L + 2. A visit adds to x the change of the node's y_i - z_i, which a second token
would miss, so there is only one token. If a node dies in a fault-tolerant job, its last y_i - z_i stays in x.

The proximal y+ is approximated by `inner_steps` steps, each with the next minibatch and s = `inner_lr`, from y = y_i:

    y <- (alpha (y - s grad f_i(y)) + s (x + z)) / (alpha + s)

Reference: Mao, Yuan, Hu, Gu, Sayed and Yin 2020 (arXiv:1804.06568).
"""

from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_round import TokenState
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(slots=True)
class WalkmanState(TokenState):
    y: Tensor  # (d,) y_i, the node's own model
    z: Tensor  # (d,) z_i, its scaled dual
    is_back: bool = field(default=False, kw_only=True)  # whether a failure has lost y and z


@dataclass(frozen=True, kw_only=True)
class Walkman(TokenMethod):
    """Walkman (Mao et al. 2020): ADMM by a walking token, exact with non-IID data at a constant learning rate."""

    limits: ClassVar[Limits] = {**TokenMethod.limits, Guarantee.OWN_RATES: "needs the same learning rate at all nodes"}

    kernel: Literal["simple", "weighted", "metropolis", "non-backtracking", "srrw", "hdt"] = "simple"
    """Transition kernel of the token's random walk."""
    tokens: Literal[1] = 1
    """Number of walking models, always 1."""
    variant: Literal["gradient", "proximal"] = "gradient"
    """What a visit computes: one gradient step, or `inner_steps` steps toward the proximal point."""
    inner_steps: Annotated[int, Field(ge=1)] = 10
    """Number of gradient steps per proximal visit."""
    inner_lr: Annotated[float, Field(gt=0)] = 0.1
    """Learning rate of the inner steps. It should be at most 1 / L, for smoothness L."""

    def __post_init__(self) -> None:
        if self.tokens != 1:
            raise ConfigError(
                f"found tokens: {self.tokens}; required: 1, since a second token would miss the nodes' changes"
            )

    def init(self, x: Tensor, peer: Peer) -> WalkmanState:
        return WalkmanState(**self.build_state_fields(x, peer), y=x.clone(), z=torch.zeros_like(x))

    def come_back(self, state: Any, peer: Peer) -> None:
        super().come_back(state, peer)
        state.is_back = True

    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:
        x, y, z = token.x, state.y, state.z
        if state.is_back:  # the token still has the share of the y and z that were lost; near a solution these are it
            loss, gradient = await self._compute_gradient(state, y.copy_(x), peer)
            torch.mul(gradient, state.local.lr, out=z)
            state.is_back = False
            return loss
        before = y - z
        if self.variant == "gradient":
            loss, gradient = await self._compute_gradient(state, y, peer)
            torch.add(x, z, out=y).sub_(gradient, alpha=state.local.lr)
        else:
            loss = await self._approach(state, x + z, y, peer)
        z.add_(x).sub_(y)
        x.add_((y - z).sub_(before), alpha=1 / peer.nodes)
        state.x.copy_(x)
        return loss

    async def _compute_gradient(self, state: WalkmanState, at: Tensor, peer: Peer) -> tuple[Tensor, Tensor]:
        """Return the loss at a point, and the gradient, weight decay included."""
        loss, gradient = await peer.gradient(state.x.copy_(at))
        return loss, state.local.decay_(gradient)

    async def _approach(self, state: WalkmanState, center: Tensor, y: Tensor, peer: Peer) -> Tensor:
        """Step towards the proximal point of `center: (d,)`, in place on y; return the loss at the initial y."""
        alpha, s, losses = state.local.lr, self.inner_lr, []
        for _ in range(self.inner_steps):
            loss, gradient = await self._compute_gradient(state, y, peer)
            losses.append(loss)
            y.sub_(gradient, alpha=s).lerp_(center, s / (s + alpha))
        return losses[0]
