"""Exact Diffusion: adapt, correct, combine. It reaches the optimum with a constant learning rate and non-IID data.

With A the mixing matrix, eta the learning rate and g_i(.) node i's minibatch gradient:

    adapt     psi+ = x - eta g(x)
    correct   phi+ = psi+ + x - psi            psi = x before the first round
    combine   x+   = (I + A)/2 phi+

`- eta g` represents the step of the local optimizer. x - psi is in units of parameters, so eta may change.

References: Yuan, Ying, Zhao and Sayed 2019 (arXiv:1702.05122), Algorithm 1; Li, Shi and Yan 2019 (arXiv:1704.07807),
whose NIDS with equal learning rates is the same. It is D2 with (I + A)/2.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from decentral.algorithms.tracking.laplacian_update import Flows, add_correction_, correction_buffer, take_back_flow_
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.lazy_mixing import check_static_mixing
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


@dataclass(slots=True)
class ExactDiffusionState(State):
    correction: Tensor  # (d,) x - psi
    phi: Tensor  # (d,) scratch, which is sent
    flows: Flows = field(default_factory=dict)  # that make up the correction


@dataclass(frozen=True, kw_only=True)
class CorrectedGossip(Algorithm):
    """What D2 shares with this method: a `correction` in the State, which sums the changes by mixing."""

    needs_of_mixing: ClassVar[Guarantee] = Guarantee.LINEAR | Guarantee.KEPT_MEAN
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: (
            "accumulates the changes due to its own mixing, and would miss those due to extra gossip"
        )
    }
    mixing: ClassVar[MatrixKind] = "symmetric"
    survives: ClassVar[bool] = True

    def forget(self, state: Any, neighbor: int) -> None:
        take_back_flow_(state.correction, state.flows, neighbor)


@dataclass(frozen=True, kw_only=True)
class ExactDiffusion(CorrectedGossip):
    """Exact Diffusion (Yuan et al. 2019): adapt, correct, combine with (I+W)/2; exact with non-IID data."""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_static_mixing(graph, "Exact Diffusion")
        return graph, ""

    def init(self, x: Tensor, peer: Peer) -> ExactDiffusionState:
        local = self.local.bind(x, peer.layout)
        return ExactDiffusionState(x=x, local=local, correction=correction_buffer(x), phi=buffer(x))

    async def step(self, state: ExactDiffusionState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)  # x is psi+ now
        torch.add(state.x, state.correction, out=state.phi)
        received = await peer.exchange((peer.meter.mark(state.phi),))
        # Combining changes phi and x - psi by the same amount.
        add_correction_(state.correction, state.flows, peer, state.phi, received, share=0.5)
        state.x.add_(state.correction)
        return loss
