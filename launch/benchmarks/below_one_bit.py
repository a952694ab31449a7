"""The throughput of the hook and of torch's PowerSGD, with the shapes of the recipe `wide`.

    sudo python launch/netlab run --hosts 4 --rate 620kbit -- python -m launch.benchmarks.below_one_bit

The layers sleep. A throughput is relative to a hook that sends nothing. PowerSGD's first two steps, which would send
float32, send nothing either.
"""

import gc
import json
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

from decentral.experiment.benchmarks.large_model import LayerSleep
from decentral.primitives.warm_up import load_tree_loops
from launch.benchmarks.hook_steps import build_ddp, build_powersgd, build_tree_hook, take_step, time_slowest_steps_s
from launch.benchmarks.recipe_models import WideGPT

TIMED_STEPS = 3
"""The hook probes its links in the step after these."""


class SleepingGPT(nn.Module):
    """Has the parameters of `WideGPT` and constant gradients. Each sleeps for its share of a step."""

    def __init__(self, options: Namespace) -> None:
        super().__init__()
        self.weights = nn.ParameterList(WideGPT(options.width, options.layers).parameters())
        noise = {shape: torch.randn(shape) for shape in {weight.shape for weight in self.weights}}
        self.gradients = [noise[weight.shape] for weight in self.weights]
        self.element_s = options.step_s / sum(weight.numel() for weight in self.weights)

    def forward(self) -> Tensor:
        loss = torch.zeros(())
        for weight, gradient in zip(self.weights, self.gradients, strict=True):
            loss = LayerSleep.apply(loss + weight.flatten() @ gradient.flatten(), None, self.element_s * weight.numel())
        return loss


def time_step_s(options: Namespace, state: Any, hook: Callable[..., Any], *, is_whole: bool = False) -> float:
    """Return the seconds of a step for each of its minibatches."""
    model = build_ddp(SleepingGPT(options), state, hook, is_whole=is_whole)

    def accumulate() -> Tensor:
        with model.no_sync():
            for _ in range(options.every - 1):
                model().backward()
        return model()

    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    (step_s,) = time_slowest_steps_s([partial(take_step, accumulate, optimizer)], TIMED_STEPS)
    return step_s / options.every


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--step-s", type=float, default=1.8)
    parser.add_argument("--every", type=int, default=1, help="minibatches of a step")
    parser.add_argument("--bits", type=json.loads, nargs="*", default=[0.5, 0.25])
    parser.add_argument("--ranks", type=int, nargs="*", default=[], help="of PowerSGD")
    parser.add_argument("--whole", action="store_true", help="give PowerSGD the whole model in one bucket")
    options = parser.parse_args()
    load_tree_loops()  # or their definitions would stand in while numba compiles
    dist.init_process_group("gloo")
    plain_s = time_step_s(options, None, noop_hook)
    row = {"seconds without communication": plain_s}
    for bits in options.bits:
        row[f"{bits:g} bits"] = plain_s / time_step_s(options, *build_tree_hook(bits))
    for rank in options.ranks:
        step_s = time_step_s(options, *build_powersgd(rank, noop_hook), is_whole=options.whole)
        row[f"PowerSGD, rank {rank}"] = plain_s / step_s
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps({name: round(value, 3) for name, value in row.items()}) + "\n")
    gc.collect()  # were DDP the group's last owner, it would join gloo's threads with Python's lock held
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
