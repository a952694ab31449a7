"""Times the steps of a DDP model whose hook may probe its links."""

from collections.abc import Callable
from statistics import median
from time import perf_counter

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from decentral.runtime.trees.meter import FIRST_REVIEW


def time_slowest_step_s(compute_loss: Callable[[], Tensor], optimizer: Optimizer, untimed: int, timed: int) -> float:
    """Return the median step of the slowest rank. The hook's own review is left out."""
    steps_s = []
    for step in range(1, untimed + timed + 1):
        began_s = perf_counter()
        compute_loss().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step > untimed and step != FIRST_REVIEW:
            steps_s.append(perf_counter() - began_s)
    slowest = torch.tensor(median(steps_s))
    dist.all_reduce(slowest, dist.ReduceOp.MAX)
    return float(slowest)
