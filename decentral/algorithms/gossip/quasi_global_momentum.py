"""Quasi-global momentum (QG-DSGDm, QG-DSGDm-N): the momentum buffer tracks a model's total change, mixing included.

With W the mixing matrix, eta the learning rate, g_i node i's minibatch gradient at x_i, weight decay included:

    m_i   = beta mhat_i + g_i
    d_i   = m_i                                               heavy ball, QG-DSGDm
            g_i + beta m_i                                    Nesterov, QG-DSGDm-N
    x_i+  = sum_j w_ij (x_j - eta d_j)
    mhat+ = mu mhat + (1 - mu) (x - x+) / eta                 mhat = 0 before the first round

x - x+ contains the neighbors' steps, so mhat approximates the global direction of descent. It is in units of gradients:
the difference is divided by the learning rate of its round, so it stays valid if eta falls; if eta rises, it is scaled
down (`rescale`). mu = 1 is D-SGD.

Reference: Lin, Karimireddy, Stich and Jaggi 2021 (arXiv:2102.04761), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field

from decentral.algorithms.gossip.any_mixer import GossipWithAnyTiming
from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.optimizer_settings import check_settings
from decentral.algorithms.updates.quasi_global_momentum import MomentumRule, read_sgd_options
from decentral.algorithms.updates.update_rule import UpdateRule


@dataclass(frozen=True, kw_only=True)
class QuasiGlobalMomentum(Rescaling, GossipWithAnyTiming):
    """QG-DSGDm (Lin et al. 2021): momentum from the difference of mixed models, an estimate of the global direction."""

    rule_class: ClassVar[type[UpdateRule]] = MomentumRule

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: weight of the buffer in a step. If the optimizer has `momentum`, it sets this option and `nesterov`."""
    mu: Annotated[float, Field(ge=0, le=1)] = 0.9
    """Decay of the buffer per round."""
    nesterov: bool = True
    """Whether to use Nesterov's form, QG-DSGDm-N, instead of heavy ball, QG-DSGDm."""

    def check_optimizer(self, name: str) -> str:
        return check_settings(self, name, (torch.optim.SGD,), read_sgd_options)
