"""Converts between the model z of push-sum and its sum u = w z, and keeps the bits of what no node changes."""

from collections.abc import Mapping

import torch
from torch import Tensor

from decentral.interface.peer import Payload, Peer, weighted_sum
from decentral.primitives.weighted_sum import discard_rounding


def weigh_step_(before: Tensor, after: Tensor, weight: Tensor) -> Tensor:
    """Overwrite the model z `(d,)` before a local step with `w z + (z' - z)`; that is z' to the bit if w is 1."""
    return before.sub_(after).mul_(weight - 1).addcmul_(after, weight)


def record_distance(peer: Peer, shares: Mapping[int, float], payloads: Mapping[int, Payload]) -> None:
    """Show the peer's meter the arguments of `divide_sums_`."""
    others = [(share, payloads[j]) for j, share in shares.items() if j != peer.node]
    peer.meter.record_sums(payloads[peer.node], others)


def divide_sums_(x: Tensor, shares: Mapping[int, float], payloads: Mapping[int, Payload], terms: int = 0) -> Tensor:
    """Set the model `x: (d,)` to `sum_j a_j u_j / sum_j a_j w_j`, and return the divisor `()`.

    A number of x does not change by a bit if each `u_j / w_j` is that number.

    Args:
        shares: a_j, by node.
        payloads: `(u_j, w_j)`, by node.
        terms: how many pushes were added up to these payloads on their way.
    """
    sums, masses = ({j: payloads[j][index] for j in shares} for index in (0, 1))
    mass = weighted_sum(shares, masses, out=torch.empty_like(masses[next(iter(shares))]))
    quotient = weighted_sum(shares, sums, out=torch.empty_like(x)).div_(mass)
    # A term of the weighted sum is rounded four times: as u_j, as a difference, as a product and in the sum.
    discard_rounding(quotient, x, 4 * len(shares) + terms, out=x)
    return mass
