"""Asynchronous SGD at a parameter server: each gradient is applied as soon as it arrives, however stale it is.

With tau_k the delay of the k-th update's gradient, C the number of outstanding work items and eta the learning rate:

    x_{k+1} = x_k - eta_k g(x_{k-tau_k})

    constant      eta_k = eta
    mishchenko    eta_k = eta C / max(C, tau_k)
    koloskova     eta_k = eta if tau_k <= C, else eta / tau_k

The last rule satisfies the condition of Theorem 8 of Koloskova et al., eta_k <= min(eta, 1 / (4 L tau_k)), for every
eta <= 1 / (4 L) that the theorem allows. These rules keep one very stale gradient from undoing progress; they do not
make a greater eta stable. With C equally fast nodes every tau_k is C - 1, and on a quadratic of curvature L all three
rules have the stability threshold eta L = 2 sin(pi / (2 (2 (C - 1) + 1))): they converge below it, and diverge above
it.

A node's loss counts by its share of the sum of all eta_k. These shares are equal only with the constant rule and
`assign: random` or `shuffled`. Otherwise, as in the papers, non-IID data bias the model toward fast nodes.

The server takes the step itself. With one worker node, this is SGD, bit for bit.

References: Mishchenko et al. 2022 (arXiv:2206.07638), whose code has these steps; Koloskova et al. 2022
(arXiv:2206.08307), Theorem 8.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from torch import Tensor

from decentral.algorithms.hub.hub_method import HubMethod, HubState, Result
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class AsyncSGD(HubMethod):
    """Asynchronous SGD at a parameter server, with delay-adaptive steps (Mishchenko et al., Koloskova et al. 2022)."""

    limits: ClassVar[Limits] = {
        Guarantee.OWN_RATES: ("takes the steps at its parameter server, which does not know the batch sizes")
    }
    replaces_optimizer: ClassVar[bool] = True

    rule: Literal["constant", "mishchenko", "koloskova"] = "constant"
    """Learning rate for a gradient with delay tau, where C is `concurrency`. `constant`: lr. `mishchenko`: lr C /
    max(C, tau). `koloskova`: lr if tau <= C, otherwise lr / tau."""

    def describe_speed_bias(self) -> str:
        return super().describe_speed_bias() or (f"rule: {self.rule}" if self.rule != "constant" else "")

    async def run_job_step(self, state: HubState, peer: Peer) -> tuple[Tensor, Tensor | None]:
        return await peer.gradient(state.x)

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:
        [result] = results
        delay = result.delay(state)
        state.record_staleness(delay)
        gradient = state.local.decay_(result.vector)
        state.x.add_(gradient, alpha=-state.local.lr * self.compute_lr_factor(delay, self.count_concurrent_jobs(peer)))
        state.changes += 1

    def compute_lr_factor(self, delay: int, jobs: int) -> float:
        """Return eta_k / eta."""
        if self.rule == "mishchenko":
            return jobs / max(jobs, delay)
        if self.rule == "koloskova":
            return 1.0 if delay <= jobs else 1 / delay
        return 1.0
