"""Lets each node learn the largest batch size that it or a neighbor proposes.

One agreement carries a size over one edge, so distant nodes may still differ after it. It runs before a step, for
adaptive batches in an experiment (`AdaptiveBatches.step`), and for `decentral.agree_on_batch_size` in a user's loop.
"""

import torch
from torch import Tensor

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import AllReduce, Exchange, ExchangeMessages, Payload
from decentral.topology.mixing import Row


async def agree(algorithm: Algorithm, row: Row, nodes: int, size: int, device: torch.device) -> Tensor:
    """Return the largest size that this node hears of, as a scalar tensor. All nodes call this in the same round.

    A centralized method without a server has no links, so all its nodes take the largest size by an all-reduce.
    Otherwise a node exchanges sizes with its neighbors. If several nodes form one vertex of the graph
    (`algorithm.group_size`), they then take the largest of their results by an all-reduce.

    Args:
        row: names this node, the nodes that it sends to, and those that it hears from. Its weights are not used.
        nodes: the number of all nodes.
        size: the batch size that this node proposes.
    """
    largest = torch.full((1,), size, dtype=torch.int64, device=device)
    if algorithm.centralized and not algorithm.has_server:
        group = nodes
    else:
        received = await Exchange(ExchangeMessages.broadcast((largest,), row.to, row.sources))
        largest = torch.cat([largest, *(payload[0] for payload in received.values())])
        group = algorithm.group_size
    if group == 1:
        return largest.max()
    # `AllReduce` gives a mean, not a maximum. So each member writes its size into its own entry of a vector of zeros,
    # and the mean times `group` has the sizes of all members.
    sizes = torch.zeros(group, dtype=torch.float32, device=device)
    place = row.node % group
    sizes[place] = largest.max()
    mean = await AllReduce(sizes, tuple(range(row.node - place, row.node - place + group)))
    return (mean.max() * group).round()


def is_size(payload: Payload) -> bool:
    """Whether a payload looks like a message of `agree`: a single int64.

    Under `survive`, a node has its method decode the messages that it checks. This message is not the method's, so it
    is checked as it is.
    """
    return len(payload) == 1 and payload[0].dtype == torch.int64 and payload[0].shape == (1,)
