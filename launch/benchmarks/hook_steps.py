"""Builds DDP models with our hook or torch's PowerSGD, and times their steps, in which a hook may probe its links."""

import gc
from collections.abc import Callable, Sequence
from statistics import median
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

import decentral
from decentral.runtime.ddp.ddp_communication import take_turns
from decentral.runtime.trees.meter import FIRST_REVIEW, WARM_UP_STEPS

BUCKET_SHARE = 1 / 16
"""Of the model, which then has nine buckets; at most DDP's default."""


def take_step(compute_loss: Callable[[], Tensor], optimizer: Optimizer) -> float:
    """Take a step, and return its seconds."""
    began_s = perf_counter()
    compute_loss().backward()
    optimizer.step()
    optimizer.zero_grad()
    return perf_counter() - began_s


def time_slowest_steps_s(steps: Sequence[Callable[[], float]], timed: int) -> list[float]:
    """Return the median of each kind of step at its slowest rank. The warm-up and the hook's review are left out.

    The kinds take turns, since the speed of a shared machine drifts by more than they differ.
    """
    rounds_s = [[step() for step in steps] for _ in range(WARM_UP_STEPS + timed)]
    del rounds_s[FIRST_REVIEW - 1 : FIRST_REVIEW]
    slowest_s = torch.tensor([*map(median, zip(*rounds_s[WARM_UP_STEPS:], strict=True))])
    dist.all_reduce(slowest_s, dist.ReduceOp.MAX)
    return slowest_s.tolist()


def build_ddp(module: nn.Module, state: Any, hook: Callable[..., Any], *, is_whole: bool) -> DistributedDataParallel:
    """Return a module in DDP with a hook, and with nine buckets or more, unless it `is_whole` in one."""
    gc.collect()
    model_mb = sum(weight.nbytes for weight in module.parameters()) / 2**20
    bucket_mb = model_mb if is_whole else min(BUCKET_SHARE * model_mb, 25)
    model = DistributedDataParallel(module, bucket_cap_mb=bucket_mb, init_sync=False, gradient_as_bucket_view=True)
    model.register_comm_hook(state, hook)
    return model


def build_tree_hook(bits: float) -> tuple[decentral.TreeState, Callable[..., Any]]:
    return decentral.TreeState(bits=bits), decentral.tree_hook


def build_powersgd(rank: int, first_hook: Any = powerSGD_hook) -> tuple[PowerSGDState, Callable[..., Any]]:
    """Return the state and hook of torch's PowerSGD at its earliest start; `first_hook` has the steps before that."""

    def average(state: PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if state.iter >= WARM_UP_STEPS or first_hook is powerSGD_hook:
            return powerSGD_hook(state, bucket)
        state.maybe_increase_iter(bucket)
        return first_hook(state, bucket)

    return PowerSGDState(None, rank, WARM_UP_STEPS), take_turns(average)
