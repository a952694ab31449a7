"""QG-DAdam: Adam whose two moments track the model's total change in a round, including mixing.

With W the mixing matrix, eta the learning rate, t = 1, 2, ... the round and g_i node i's minibatch gradient at x_i,
weight decay included; products, roots and quotients are elementwise:

    m_i  = beta1 mhat_i + (1 - beta1) g_i;    v_i = beta2 vhat_i + (1 - beta2) g_i^2
    x_i+ = sum_j w_ij (x_j - eta / (1 - beta1^t) m_j / (sqrt(v_j / (1 - beta2^t)) + epsilon))
    dhat = (x - x+) / (||x - x+|| + 1e-8)          the norm is of the whole flat model
    mhat+ = beta1 mhat + (1 - beta1) dhat;         vhat+ = beta2 vhat + (1 - beta2) dhat^2

This is variant `paper`. The authors' code has three files that differ from it and from each other. Its option
`--optimizer decentralized_qg_adam` ran the first until October 2021, and has run the third since:

    sum                  decentralized_qg_adam.py: g enters m with weight 1 instead of 1 - beta1
    normalized-columns   decentralized_qg_adam_v1.py: g is divided by the norm of its output channel, or in a matrix by
                         that of its column, which is an input
    local                decentralized_qg_adam_v2.py: m is kept and not replaced by mhat, so it is the node's own

`normalized` uses the output channels of matrices too, which are their rows. No published code does this. With AdamW as
the optimizer, g has no weight decay, and x_j is multiplied by 1 - eta weight_decay before its step.

In `paper`, mhat determines the step, and the step is scaled to length 1 and added to mhat. So mhat does not decay, and
outweighs gradients of a norm near 1 or less. That variant may hardly learn, so the default is `sum`.

Reference: Lin, Karimireddy, Stich and Jaggi 2021 (arXiv:2102.04761), Algorithm 2.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field

from decentral.algorithms.gossip.any_mixer import GossipWithAnyTiming
from decentral.algorithms.updates.optimizer_settings import check_settings
from decentral.algorithms.updates.quasi_global_adam import AdamRule, read_adam_options
from decentral.algorithms.updates.update_rule import UpdateRule

Variant = Literal["paper", "sum", "normalized", "normalized-columns", "local"]


@dataclass(frozen=True, kw_only=True)
class QuasiGlobalAdam(GossipWithAnyTiming):
    """QG-DAdam (Lin et al. 2021): Adam whose two moments track the difference between mixed models."""

    rule_class: ClassVar[type[UpdateRule]] = AdamRule
    steps_like_adam: ClassVar[bool] = True

    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Decay of the first moment. If the optimizer is Adam or AdamW, it sets this option, `beta2` and `epsilon`."""
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999
    """Decay of the second moment."""
    epsilon: Annotated[float, Field(gt=0)] = 1e-8
    """Added to the square root of the second moment."""
    variant: Variant = "sum"
    """Which recursion to run. `paper` may hardly learn. `sum`, `normalized-columns` and `local` are the three versions
    in the authors' code. `normalized` normalizes the rows of a matrix instead of its columns."""

    @property
    def needs_whole_model(self) -> bool:
        return self.variant.startswith("normalized")

    def check_optimizer(self, name: str) -> str:
        return check_settings(self, name, (torch.optim.Adam, torch.optim.AdamW), read_adam_options)
