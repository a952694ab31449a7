"""The change by mixing at a node, as a sum over its edges, accurate enough to be summed over all rounds.

`sum_j w_ij x_j - x_i = sum_j w_ij (x_j - x_i)` if a row sums to 1. In finite precision it does not: 1/3 in float32 is
too large by 1e-8, so with the left form every mixing increases the mean of all nodes by as much. For a model this does
not matter, since gradients correct it; but a correction, which is the sum of all mixings, would drift without bound. On
the right, with a symmetric W, each term is the exact negative of the term at the edge's other end. Summed in float64,
they keep the sum of all nodes' corrections at 0.

If a node fails, its correction fails with it, and those of the others no longer sum to 0. So in a run that survives
failures, a node also keeps what each neighbor has added, the exact negative of what it has added there, and takes it
back when that neighbor is lost. No other node needs to know.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from decentral.interface.peer import Payload, Peer
from decentral.primitives.placement import find_widest_dtype
from decentral.primitives.weighted_sum import add_weighted_, once_warm


def correction_buffer(x: Tensor) -> Tensor:
    """Return zeros `(d,)` in which to sum changes over all rounds: the widest dtype on the device of `x: (d,)`."""
    return torch.zeros(x.shape, dtype=find_widest_dtype(x.device), device=x.device)


Flows = dict[int, Tensor]
"""By neighbor, what it has added to a correction, `(d,)`; empty unless the run survives failures."""


def add_correction_(
    total: Tensor,
    flows: Flows,
    peer: Peer,
    x: Tensor,
    received: Mapping[int, Payload],
    index: int = 0,
    share: float = 1.0,
) -> Tensor:
    """Add to a correction what `add_laplacian_` adds, and keep in `flows` what each neighbor adds, if it may fail."""
    if not peer.survives:
        return add_laplacian_(total, peer, x, received, index, share)
    for j, weight in sorted(peer.row().weights.items()):
        if j != peer.node:
            change = add_difference_(torch.zeros_like(total), share * weight, received[j][index], x)
            flows[j] = flows[j].add_(change) if j in flows else change
            total.add_(change)
    return total


def take_back_flow_(total: Tensor, flows: Flows, neighbor: int) -> None:
    """Subtract from a correction what a neighbor has added."""
    if neighbor in flows:
        total.sub_(flows.pop(neighbor))


def add_laplacian_(
    total: Tensor, peer: Peer, x: Tensor, received: Mapping[int, Payload], index: int = 0, share: float = 1.0
) -> Tensor:
    """Add `share * sum_j w_ij (x_j - x_i)` to `total`, in place, in ascending j.

    Args:
        total: `(d,)`, none of the others; it may have a wider dtype.
        x: `(d,)`, what this node sent.
        received: payloads of the same exchange, by neighbor.
        index: position of the vector in each payload.
        share: 1/2 for (I + W)/2 instead of W.
    """
    if total.is_meta:  # a dry run has no numbers
        return total
    weights = [(j, share * weight) for j, weight in sorted(peer.row().weights.items()) if j != peer.node]
    vectors = [received[j][index] for j, _ in weights]
    once_warm(add_weighted_)(total, [weight for _, weight in weights], vectors, x, x.dtype)
    return total


def add_difference_(total: Tensor, weight: float, vector: Tensor, own: Tensor) -> Tensor:
    """Add `weight * (vector - own)` to `total`, in place; all are `(d,)`, and total is none of the others."""
    once_warm(add_weighted_)(total, [weight], [vector], own, own.dtype)
    return total
