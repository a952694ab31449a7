"""Sums over the ranks that share one node's model."""

from collections.abc import Callable, Sequence

import torch.distributed as dist
from torch import Tensor


def build_sum_over_ranks(ranks: Sequence[int]) -> Callable[[Tensor], None]:
    """Return a function that sums a tensor in place over some ranks of torch's default group, which all call it."""
    group: dist.ProcessGroup | None = None

    def sum_over_ranks(x: Tensor) -> None:
        nonlocal group
        if group is None:
            group = dist.new_group(list(ranks), use_local_synchronization=True)
        dist.all_reduce(x, group=group)

    return sum_over_ranks
