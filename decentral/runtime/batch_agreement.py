"""Neighbors agree on a batch size: each takes the largest that it hears, which so moves by one edge each time."""

import torch
from torch import Tensor

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import AllReduce, Exchange, ExchangeMessages, Payload
from decentral.topology.mixing import Row


async def agree(algorithm: Algorithm, row: Row, nodes: int, size: int, device: torch.device) -> Tensor:
    """Return the largest size `()` of a node and its sources.

    Nodes that the method itself joins by a collective have no links for this, and use an all-reduce.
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
    # An all-reduce takes means only, so each member has a place of its own.
    sizes = torch.zeros(group, dtype=torch.float32, device=device)
    place = row.node % group
    sizes[place] = largest.max()
    mean = await AllReduce(sizes, tuple(range(row.node - place, row.node - place + group)))
    return (mean.max() * group).round()


def is_size(payload: Payload) -> bool:
    """Whether a payload is that of `agree`, which no compressor must decode."""
    return len(payload) == 1 and payload[0].dtype == torch.int64 and payload[0].shape == (1,)
