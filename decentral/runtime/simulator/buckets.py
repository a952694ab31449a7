"""An all-reduce of gradients that travels during the backward pass, bucket by bucket, as torch's DDP sends it.

The backward pass fills equal buckets at even intervals, and a bucket leaves once all nodes have filled it. Either the
network is the limit, and carries the whole vector from the first bucket on; or the backward pass is, and only the last
bucket follows it. The buckets' latencies overlap, so this never takes longer than one all-reduce after the gradient.
"""

from collections.abc import Sequence
from typing import NamedTuple

BACKWARD_SHARE = 2 / 3
"""The share of a gradient's time: a backward pass does twice the arithmetic of a forward pass."""


class BucketTimes(NamedTuple):
    """When the first and the last bucket of a node's vector can leave."""

    first_s: float
    last_s: float


def fill_buckets(began_s: float, ended_s: float, buckets: int) -> BucketTimes:
    """Return the times of the buckets of a gradient, from those of its computation."""
    return BucketTimes(ended_s - (ended_s - began_s) * BACKWARD_SHARE * (1 - 1 / buckets), ended_s)


def reduce_buckets(members: Sequence[BucketTimes], whole_s: float, bucket_s: float) -> BucketTimes:
    """Return the times of the buckets after an all-reduce, which ends at `last_s`. PowerSGD then begins a second.

    Args:
        members: the times at each member.
        whole_s, bucket_s: seconds of an all-reduce of the whole vector, and of one bucket.
    """
    carried_s = max(times.first_s for times in members) + whole_s
    return BucketTimes(carried_s, max(carried_s, max(times.last_s for times in members) + bucket_s))
