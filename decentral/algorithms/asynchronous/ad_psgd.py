"""AD-PSGD: nodes average with random neighbors, in pairs, while they compute; no node waits for another.

With eta the learning rate and g_i(.) node i's minibatch gradient, node i repeats:

    x~ = x_i; unless a request is unanswered, send x~ to a random neighbor j (or the scheduled one)
    x_i <- x_i - eta g_i(x~)
    for each message received:
        request x~_j of j                          d = (x~_j - x_i) / 2;   x_i <- x_i + d;   reply d
        the same, while i awaits a reply of j     x_i <- x_i + (x~_j - x~_i) / 2;           no reply
        reply d of j                               x_i <- x_i - d

`- eta g` represents the step of the local optimizer. In the second case two requests cross. Both ends recognize this,
since messages between two nodes arrive in order, and apply the same change with opposite signs. So the sum of all
models and of the replies in flight changes only by the nodes' steps, whatever the order of messages.

In the paper, a node that sends a request holds a lock while both average, and the graph must be bipartite to avoid
deadlocks. Here there are no locks: x_i changes while its request is in flight, and the reply is a difference. So any
graph works, and if nothing changes meanwhile, both nodes end with the same model, as in the paper. A node reads its
messages after each gradient. A slow node therefore replies late, and the requester sends no further request until the
reply arrives.

As in the paper, all steps have equal weight. So the method minimizes sum_i p_i f_i, where f_i is node i's loss and p_i
its fraction of all steps: with non-IID data, the model is biased toward fast nodes.

If all nodes are equally fast, messages take no time and a graph schedule pairs the nodes, all requests cross, and this
is D-SGD over these matchings in the order adapt-while-communicate, bit for bit.

Staleness is the number of steps that a node takes between its request and the reply. With `max_delay`, the node waits
for the reply after that many steps, and answers other nodes while it waits.

If node j stalls, all its neighbors would eventually wait for its reply, and stop averaging. So node i abandons a
request that takes more than `max_slowdown` times as long as its fastest request, and asks other neighbors until the
reply arrives. The late reply, and all of j's messages in the next `max_slowdown` steps, leave x_i unchanged. Only node
j moves, so it catches up without pulling node i back. This is the only case in which averaging changes the sum of all
models. Over a slow link, late requests cross repeatedly; from the second time on, node i moves halfway to x~_j.

With 16 bits, x~ and x_i in d are rounded, and so is d: both ends still add the same value with opposite signs.

If a neighbor fails, a pending request to it is dropped; that request has not changed any model yet. Replies that are in
flight are lost.

References: Lian, Zhang, Zhang and Liu 2018 (arXiv:1710.06952), Algorithm 1; the implementation of Assran et al. 2019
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

    The topology's weights are not used; a graph schedule of matchings pairs the nodes by their local step counts.
    """

    mixer_class: ClassVar[type[Mixer]] = Pairwise
    beyond_paper: ClassVar[tuple[str, ...]] = ("compression", "every")

    every: Annotated[int, Field(ge=1)] = 1
    """tau: send a request once every tau steps of the node. Incoming requests are answered in every step."""
    compression: CompressorSpec = "none"
    """Send messages in 16 bits per element (bf16 or fp16). The rounding error stays with the sender."""
