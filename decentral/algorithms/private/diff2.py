"""DIFF2-GD: private gradient descent by differences of gradients.

    every T rounds:  v = mean clip_C(g_k(x)) + C s1 z,                C = C1
    otherwise:       v = v + mean clip_C(g_k(x) - g_k(x-)) + C s2 z,  C = C2 ||x - x-||
    x+ = x - eta v

The mean is over all samples k of a node, then over the n nodes; z is standard normal. T is `restart_every`, C1 is
`clip`, C2 is `difference_clip`, and 1/u is `restart_share`. With N samples on the smallest node, and R rounds:

    s1 = noise / (N n),   s2 = s1 sqrt(T / (u - 1))
    the authors' noise = sqrt(4 u a R / (T epsilon)),   a = 1 + ceil(2 log(1/delta) / epsilon),   u = 1 if T = 1

The equations follow a copy of the authors' code. In that code a trusted server adds the noise; here each node adds a
part of it.

Reference: Murata and Suzuki 2023 (arXiv:2302.03884).
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal, Self

from pydantic import Field
from torch import Tensor

from decentral.algorithms.private.accountant import SENSITIVITY, Release
from decentral.algorithms.private.private_method import PrivateMethod, withhold_loss
from decentral.errors import ConfigError
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class DIFF2State(State):
    estimate: Tensor  # (d,) v
    previous: Tensor  # (d,) x-


@dataclass(frozen=True, kw_only=True)
class DIFF2(PrivateMethod):
    """Differentially private descent on all samples, by differences of gradients, whose noise shrinks with the step."""

    takes_all_samples: ClassVar[bool] = True

    restart_every: Annotated[int, Field(ge=1)] = 10
    """Rounds between two noisy full gradients. 1 gives private gradient descent."""
    difference_clip: Annotated[float | None, Field(gt=0)] = 0.3
    """Clipping threshold for the change of a per-sample gradient, divided by the length of the last step. null disables
    it, and requires `noise: 0`."""
    restart_share: Annotated[float, Field(gt=0, lt=1)] = 0.8
    """Fraction of the privacy budget that is spent on restarts. The differences get the rest."""
    calibration: Literal["accountant", "authors"] = "accountant"
    """How the noise follows from `epsilon`: the least that the accountant allows, or the authors' larger closed
    form."""

    def for_run(self, rounds: int, samples: Sequence[int], batch_sizes: Sequence[int]) -> Self:  # noqa: ARG002
        if self.difference_clip is None and self.noise != 0:
            raise ConfigError(
                "found difference_clip: null, but the noise is a multiple of it; give a threshold, or set noise: 0"
            )
        if self.calibration == "authors" and self.epsilon is None:
            raise ConfigError("found calibration: authors without epsilon; give epsilon, or omit calibration")
        return super().for_run(rounds, samples, samples)

    def calibrate(self, rounds: int, epsilon: float) -> float:
        least = super().calibrate(rounds, epsilon)  # which also refuses an epsilon too small to be accounted
        if self.calibration == "accountant":
            return least
        order = 1 + math.ceil(-2 * math.log(self.delta) / epsilon)
        share = self.restart_share if self.restart_every > 1 else 1
        # R / T is rounded up, since an unfinished period has a restart too.
        return SENSITIVITY[self.adjacency] * math.sqrt(order * math.ceil(rounds / self.restart_every) / share / epsilon)

    def describe_round(self, round: int) -> Release:
        ratio = math.sqrt(self.restart_every / (1 / self.restart_share - 1))
        return Release(1.0, self.multiplier * (ratio if round % self.restart_every else 1))

    def count_releases(self, rounds: int) -> Counter[Release]:
        restarts = math.ceil(rounds / self.restart_every)
        return Counter({self.describe_round(0): restarts}) + Counter({self.describe_round(1): rounds - restarts})

    def init(self, x: Tensor, peer: Peer) -> DIFF2State:
        return DIFF2State(x=x, local=self.local.bind(x, peer.layout), estimate=buffer(x), previous=x.clone())

    async def step(self, state: DIFF2State, peer: Peer) -> Tensor:
        if peer.round % self.restart_every == 0:
            state.estimate.copy_(await self.release_mean(state.x, self.clip, peer))
        else:
            distance = peer.compute_norm(state.x - state.previous)
            radius = None if self.difference_clip is None else self.difference_clip * distance
            state.estimate.add_(await self.release_mean(state.x, radius, peer, state.previous))
        state.previous.copy_(state.x)
        state.local.step(state.estimate.clone())
        return withhold_loss(state.x)
