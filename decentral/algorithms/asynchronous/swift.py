"""SWIFT, wait-free gossip: a node averages with the last models that its neighbors have sent.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient and x_j' the newest model that node
i has received from its neighbor j, node i repeats without waiting:

    push x_i to the neighbors;      g = g_i(x_i)
    in every tau-th step            x_i+ = w_ii x_i + sum_j w_ij x_j' - eta g
    in the others                   x_i+ = x_i - eta g

`- eta g` represents the step of the local optimizer. The weight of a neighbor that has sent nothing yet is added to
that of x_i. If all nodes are equally fast and messages take no time, x_j' is x_j of the same step, and this is D-SGD in
the order adapt-while-communicate, bit for bit.

With `memory`, x_j' is reused until a newer one arrives. Without it, x_j' is used once, so slow neighbors have less
influence and no copies are kept. The model of a failed neighbor is dropped. With 16 bits, x_j' is the rounded model of
j plus the rounding error of x_i.

A stale model that is reused forever would anchor the nodes that use it. So with S = `max_slowdown`, x_j' expires after
S steps of node i, or after S times the number of steps that both nodes took between j's last two pushes. That number of
steps exceeds 1 with slow links, or with tau > 1. If one node took s > S times as many steps as the other in that time:

    i is ahead      x_j' <- x_i + (x_j' - x_i) / s, which is used once
    j is ahead      x_i <- x_j', and node i drops the models of neighbors that are not as far ahead

A node that steps twice as often also averages twice as often, so each of its steps persists half as long. With `memory`
and a symmetric W, all losses count equally in the long run, if no node is more than S times slower. With
`weights: ccs`, W is built so that node i's loss counts as p_i, its influence. If p_i is node i's fraction of all steps,
the mean of all models is also preserved in expectation (`topology/influence_weights.py`).

Reference: Bornstein, Rabbani, Wang, Bedi and Huang 2023 (ICLR, arXiv:2210.14026), Algorithms 1 and 2.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import Field

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod
from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.newest_value import NewestValue, NewestValueOptions
from decentral.compression import CompressorSpec


@dataclass(frozen=True, kw_only=True)
class Swift(NewestValueOptions, Gossip, AsynchronousMethod):
    """SWIFT (Bornstein et al. 2023): wait-free gossip with the last models that neighbors have sent."""

    mixer_class: ClassVar[type[Mixer]] = NewestValue
    beyond_paper: ClassVar[tuple[str, ...]] = ("compression",)

    every: Annotated[int, Field(ge=1)] = 1
    """tau: average once every tau steps of the node."""
    compression: CompressorSpec = "none"
    """Send messages in 16 bits per element (bf16 or fp16). The rounding error stays with the sender."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, "" if options.weights == "topology" else options.weights]
