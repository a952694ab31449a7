"""DC-ASGD: asynchronous SGD at a parameter server that corrects stale gradients for the change of the model.

With g the gradient at x' = x_{k-tau_k}, eta the learning rate, and elementwise products, quotients and roots:

    x_{k+1} = x_k - eta (g + lambda_k g g (x_k - x'))

    constant    lambda_k = lambda
    adaptive    lambda_k = lambda / sqrt(s_k + 1e-7),    s_k = m s_{k-1} + (1 - m) g g,    s_{-1} = 0

g g approximates the diagonal of the Hessian. In expectation it equals that diagonal for a model that has learned the
distribution of its labels, such as a softmax under cross-entropy; for a squared loss it is only a guess. Weight decay
is added to g first. The server keeps x' of each of the C outstanding work items.

As in the paper, all gradients have equal weight. So with `assign: ready` and non-IID data, the model is biased toward
fast nodes.

Reference: Zheng et al. 2017 (arXiv:1609.08326); the default of a constant lambda, 0.04, is MXNet's.
"""

from dataclasses import dataclass, fields
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.hub.async_sgd import AsyncSGD
from decentral.algorithms.hub.hub_method import HUB, HubState, Result
from decentral.config.options import Internal
from decentral.interface.peer import Peer


@dataclass(slots=True)
class CompensatedState(HubState):
    squares: Tensor  # (d,) s at the hub if adaptive, otherwise empty


@dataclass(frozen=True, kw_only=True)
class DCASGD(AsyncSGD):
    """DC-ASGD (Zheng et al. 2017): asynchronous SGD at a parameter server, with a correction for stale gradients."""

    keeps_start_models: ClassVar[bool] = True

    rule: Internal[Literal["constant"]] = "constant"
    strength: Annotated[float | None, Field(ge=0)] = None
    """lambda: strength of the correction. The default is 0.04, or 2 with `adaptive`."""
    adaptive: bool = False
    """Whether lambda is divided by the root of a running mean of squared gradients, elementwise."""
    decay: Annotated[float, Field(ge=0, lt=1)] = 0.95
    """m: decay of the running mean of squared gradients."""

    def init(self, x: Tensor, peer: Peer) -> CompensatedState:
        plain = super().init(x, peer)
        squares = torch.zeros_like(x) if self.adaptive and peer.node == HUB else torch.zeros(0, device=x.device)
        return CompensatedState(**{each.name: getattr(plain, each.name) for each in fields(plain)}, squares=squares)

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:
        [result] = results
        assert isinstance(state, CompensatedState)
        assert result.job.start is not None
        g = state.local.decay_(result.vector)
        change = torch.sub(state.x, result.job.start)
        strength = (2.0 if self.adaptive else 0.04) if self.strength is None else self.strength
        if self.adaptive:
            state.squares.mul_(self.decay).addcmul_(g, g, value=1 - self.decay)
            change.div_((state.squares + 1e-7).sqrt_())
        correction = change.mul_(g).mul_(g)
        delay = result.delay(state)
        state.record_staleness(delay)
        state.x.add_(
            g.add_(correction, alpha=strength),
            alpha=-state.local.lr * self.compute_lr_factor(delay, self.count_concurrent_jobs(peer)),
        )
        state.changes += 1
