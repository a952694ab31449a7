"""AD-PSGD: nodes average with random neighbors, in pairs, while they compute; no node waits for another.

With eta the learning rate and g_i(.) node i's minibatch gradient, node i repeats:

    x~ = x_i; unless a request is unanswered, send x~ to a random neighbor j (or the one of its turn)
    x_i <- x_i - eta g_i(x~)
    for each message received:
        request x~_j of j                          d = (x~_j - x_i) / 2;   x_i <- x_i + d;   reply d
        the same, while node i's own is at j       x_i <- x_i + (x~_j - x~_i) / 2;           no reply
        reply d of j                               x_i <- x_i - d

`- eta g` stands for the step of the local optimizer. In the second case two requests cross. Both ends recognize this,
since messages between two nodes arrive in order, and apply the same change with opposite signs. So the sum of all
models and of the replies under way changes only by the nodes' steps, whatever the order of messages.

In the paper, a node that sends a request holds a lock while both average, and the graph must be bipartite to avoid
deadlocks. Here there are no locks: x_i changes while its request is under way, and the reply is a difference. So any
graph works, and if nothing changes meanwhile, both nodes end with the same model, as in the paper. A node reads its
messages after each gradient, so a slow node replies late, and the other sends no further request until then.

If all nodes are equally fast, messages take no time and a schedule pairs the nodes, all requests cross, and this is
D-SGD over these matchings in the order adapt-while-communicate, to the bit.

Staleness is that of requests: the number of the node's own steps until the reply. With `max_delay`, the node waits for
the reply after that many steps, and answers others meanwhile.

In time all neighbors of a node that stands still would wait for its reply, and stop averaging. So a request that takes
more than `max_slowdown` times the node's quickest one is given up, and the node asks others until the answer has come.
That late answer, and all of j's messages in the next `max_slowdown` steps, leave x_i as it is: node j alone moves, and
so catches up without putting node i back. Only then does the sum of all models change. Over a slow link, requests cross
late time and again; from the second time on, node i moves halfway to x~_j.

With 16 bits, x~ and x_i in d are rounded, and so is d: both ends still add the same number with opposite signs.

If a neighbor fails, a request to it is given up, which has changed nothing yet; replies under way are lost with it.

References: Lian, Zhang, Zhang and Liu 2018 (arXiv:1710.06952), Algorithm 1; Assran et al. 2019's code of it
(facebookresearch/stochastic_gradient_push) for the split into nodes that request and nodes that reply.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod
from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.pairwise import Pairwise
from decentral.compression import CompressorSpec


@dataclass(frozen=True, kw_only=True)
class ADPSGD(Gossip, AsynchronousMethod):
    """AD-PSGD (Lian et al. 2018): pairs average while they compute, on any graph, without locks or waiting.

    The topology's weights are not used; a schedule of matchings pairs the nodes by their own step counts.
    """

    mixer_class: ClassVar[type[Mixer]] = Pairwise
    beyond_paper: ClassVar[tuple[str, ...]] = ("compression", "every")

    every: Annotated[int, Field(ge=1)] = 1
    """tau: send a request in every tau-th of a node's own steps only; those of others are answered in each."""
    compression: CompressorSpec = "none"
    """bf16 or fp16: 16 bits for each number of a message; rounding errors stay at their node."""
