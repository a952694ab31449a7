"""Sums and maxima over the ranks that share one node's model."""

from collections.abc import Callable, Sequence
from functools import cache

import torch
import torch.distributed as dist
from torch import Tensor


def build_sum_over_ranks(ranks: Sequence[int]) -> Callable[[Tensor], None]:
    """Return a function that sums a tensor in place over some ranks of torch's default group, which all call it."""
    get_group = cache(lambda: dist.new_group(list(ranks), use_local_synchronization=True))

    def sum_over_ranks(x: Tensor) -> None:
        dist.all_reduce(x, group=get_group())

    return sum_over_ranks


def build_max_over_ranks(ranks: Sequence[int]) -> Callable[[float], float]:
    """Return a function that gives the largest of the ranks' numbers; over gloo, so that it waits for no GPU."""
    get_group = cache(lambda: dist.new_group(list(ranks), backend="gloo", use_local_synchronization=True))

    def max_over_ranks(number: float) -> float:
        largest = torch.tensor(number, dtype=torch.float64, device="cpu")
        dist.all_reduce(largest, dist.ReduceOp.MAX, get_group())
        return largest.item()

    return max_over_ranks if len(ranks) > 1 else float
