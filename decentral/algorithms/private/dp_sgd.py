"""DP-SGD: all-reduce SGD with clipped per-sample gradients and Gaussian noise, on the samples of all nodes.

    S_i: each of the N_i samples of node i, with probability b_i / N_i
    x+ = x - eta (1/n) sum_i [(1/b_i) sum_{k in S_i} clip_C(g_k(x)) + C s_i z_i],   z_i standard normal

C is `clip`, and b_i is `batch_size`. s_i is noise / b_i with `trust: nobody`, and otherwise
noise / (sqrt(n) min_j b_j).

Reference: Abadi et al. 2016 (arXiv:1607.00133).
"""

from collections import Counter
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from decentral.algorithms.private.accountant import Release
from decentral.algorithms.private.private_method import PrivateMethod, withhold_loss
from decentral.interface.algorithm import State
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class DPSGD(PrivateMethod):
    """Differentially private SGD: clipped gradients of independently drawn samples, with normal noise."""

    @cached_property
    def _highest_rate(self) -> float:
        return max(size / count for size, count in zip(self.batch_sizes, self.samples, strict=True))

    def describe_round(self, round: int) -> Release:  # noqa: ARG002  all rounds are alike
        return Release(self._highest_rate, self.multiplier)

    def count_releases(self, rounds: int) -> Counter[Release]:
        return Counter({self.describe_round(0): rounds})

    async def step(self, state: State, peer: Peer) -> Tensor:
        state.local.step(await self.release_mean(state.x, self.clip, peer))
        return withhold_loss(state.x)
