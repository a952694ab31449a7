"""D2: D-SGD with a correction that removes the bias caused by non-IID data, without further communication.

With W the mixing matrix, eta the learning rate, g_i^k node i's minibatch gradient of round k and u = - eta g:

    x^1 = W (x^0 + u^0);    x^(k+1) = W (2 x^k - x^(k-1) + u^k - u^(k-1))

Equivalently, with the correction c = x - x^(k-1) - u^(k-1), which is in units of parameters:

    h = x + u + c;    c+ = c + (W h - h);    x+ = x + u + c+ = W h;    c = 0 before the first round

So the learning rate may change, and u may be the step of any local optimizer. The paper's eta (g^k - g^(k-1)) would
subtract the old gradient with a learning rate that was never applied to it.

Along an eigenvector of W with the eigenvalue l, at the curvature h, x obeys z^2 - l (2 - eta h) z + l (1 - eta h) = 0.
A root lies below -1 if l (3 - 2 eta h) < -1. So D2 diverges at a small eta if W has an eigenvalue below -1/3. Then
(I+W)/2 replaces W, which makes D2 Exact Diffusion. At exactly -1/3, as on an even ring, the curvature damps that root.

References: Tang, Lian, Yan, Zhang and Liu 2018 (arXiv:1803.07068), Algorithm 1; Vogels et al. 2021 (arXiv:2110.04175),
whose code has the correction in units of parameters.
"""

from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor

from decentral.algorithms.tracking.exact_diffusion import CorrectedGossip
from decentral.algorithms.tracking.laplacian_update import Flows, add_correction_, correction_buffer
from decentral.errors import ConfigError
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer
from decentral.topology.lazy_mixing import check_static_mixing, is_stable_for_d2, least_eigenvalue, make_lazy
from decentral.topology.topology import Topology


@dataclass(slots=True)
class D2State(State):
    correction: Tensor  # (d,) c, whose sum over all nodes is 0
    half: Tensor  # (d,) scratch: h, which is sent
    flows: Flows = field(default_factory=dict)  # that make up the correction


@dataclass(frozen=True, kw_only=True)
class D2(CorrectedGossip):
    """D2 (Tang et al. 2018): D-SGD with a correction that removes the bias of non-IID data, without extra traffic."""

    lazy: Literal["auto", "never"] = "auto"
    """What to do if the mixing matrix W has an eigenvalue below -1/3, for which D2 diverges. `auto` uses (I+W)/2, and
    `never` rejects W. In either case, W must be fixed."""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_static_mixing(graph, "D2")
        last = least_eigenvalue(graph)
        if is_stable_for_d2(last):
            return graph, ""
        found = f"the mixing matrix of {graph.name} has the eigenvalue {last:.4f}, and D2 needs none below -1/3"
        if self.lazy == "never":
            raise ConfigError(f"{found}; use topology.scaling: lazy, which is (I+W)/2, or algorithm.lazy: auto")
        return make_lazy(graph), f"{found}: it runs with (I+W)/2"

    def init(self, x: Tensor, peer: Peer) -> D2State:
        return D2State(x=x, local=self.local.bind(x, peer.layout), correction=correction_buffer(x), half=buffer(x))

    async def step(self, state: D2State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        torch.add(state.x, state.correction, out=state.half)
        received = await peer.exchange((peer.meter.mark(state.half),))
        add_correction_(state.correction, state.flows, peer, state.half, received)
        state.x.add_(state.correction)
        return loss
