"""Decentralized (gossip) SGD in its three orders, with local steps.

With W the mixing matrix, eta the learning rate and g_i(.) node i's minibatch gradient:

    adapt-then-combine        x_i+ = sum_j w_ij (x_j - eta g_j(x_j))
    combine-then-adapt        z_i = sum_j w_ij x_j;   x_i+ = z_i - eta g_i(z_i)
    adapt-while-communicate   x_i+ = sum_j w_ij x_j - eta g_i(x_i)

The literature calls these ATC diffusion, CTA diffusion and D-PSGD. `- eta g` represents the step of the local
optimizer: torch.optim.SGD with momentum gives DSGDm, or DSGDm-N with `nesterov`, and torch.optim.Adam or AdamW gives
decentralized Adam. Each node keeps its own optimizer state. With `every = tau` only the rounds k with (k + 1) mod
tau = 0 mix; the others have W = I (cooperative SGD). With a compressor C, which rounds each element, mixing is
x_i + sum_j w_ij (C(x_j) - C(x_i)).

References: Lian et al. 2017 (arXiv:1705.09056), Algorithm 1, for adapt-while-communicate; Cattivelli and Sayed 2010
(IEEE TSP 58(3)) for the other two; Wang and Joshi 2018 (arXiv:1808.07576), section 3, for local steps.
"""

from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from decentral.algorithms.gossip.any_mixer import GossipWithAnyMixer
from decentral.algorithms.gossip.gossip import Order
from decentral.algorithms.gossip.overlap import OverlapSteps
from decentral.compression import CompressorSpec
from decentral.config.registry import MIXERS, class_of


@dataclass(frozen=True, kw_only=True)
class DSGD(GossipWithAnyMixer):
    """Decentralized (gossip) SGD, Lian et al. 2017, in one of its three orders."""

    order: Order = "adapt-then-combine"
    """Order of the local step and the mixing. `adapt-while-communicate` overlaps communication with the gradient
    computation."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: mix once every tau rounds, and take local steps in between (PA-SGD)."""
    overlap: OverlapSteps = 0
    """Number of local steps that overlap with an exchange, at most `every`. 1 equals `adapt-while-communicate`."""
    compression: CompressorSpec = "none"
    """Compression of the models sent: `none`, `bf16` or `fp16`."""

    @classmethod
    def list_additions(cls, options: Any) -> list[str]:
        added = super().list_additions(options)
        given = dict(addition.split("=", 1) for addition in added)
        if (mixer := given.get("mixer")) is None:
            return []
        return added if mixer not in MIXERS or given.keys() - class_of(mixer).published else []

    def choose_mixer(self, compression: str) -> str:
        return "exact" if compression == "none" else "rounded"  # with public copies, the method is choco
