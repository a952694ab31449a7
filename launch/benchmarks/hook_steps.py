"""Times the steps of a DDP model whose hook may probe its links, and builds the hook of torch's PowerSGD."""

from collections.abc import Callable
from statistics import median
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.optim import Optimizer

from decentral.runtime.ddp.ddp_communication import take_turns
from decentral.runtime.trees.meter import FIRST_REVIEW, WARM_UP_STEPS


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


def build_powersgd(rank: int, first_hook: Any = powerSGD_hook) -> tuple[PowerSGDState, Callable[..., Any]]:
    """Return the state and hook of torch's PowerSGD at its earliest start; `first_hook` has the steps before that."""

    def average(state: PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if state.iter >= WARM_UP_STEPS or first_hook is powerSGD_hook:
            return powerSGD_hook(state, bucket)
        state.maybe_increase_iter(bucket)
        return first_hook(state, bucket)

    return PowerSGDState(None, rank, WARM_UP_STEPS), take_turns(average)
