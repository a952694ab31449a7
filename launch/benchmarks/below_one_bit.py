"""The throughput of the hook below one bit and of torch's PowerSGD, with the shapes of the recipe `wide`.

    sudo python launch/netlab run --hosts 4 --rate 620kbit -- python -m launch.benchmarks.below_one_bit

The layers sleep. A throughput is relative to a hook that sends nothing.
"""

import gc
import json
import sys
from argparse import ArgumentParser, Namespace

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.config.options import method_section
from decentral.experiment.benchmarks.large_model import LayerSleep
from decentral.primitives.warm_up import load_tree_loops
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from launch.benchmarks.hook_steps import time_slowest_step_s
from launch.benchmarks.recipe_models import WideGPT

UNTIMED_STEPS = 2
TIMED_STEPS = 3
"""The hook probes its links in the step after these."""
BUCKET_SHARE = 1 / 16
"""Of the model, which then has nine buckets; at most DDP's default."""


class SleepingGPT(nn.Module):
    """Has the parameters of `WideGPT` and constant gradients. Each sleeps for its share of a step."""

    def __init__(self, options: Namespace) -> None:
        super().__init__()
        self.weights = nn.ParameterList(WideGPT(options.width, options.layers).parameters())
        noise = {shape: torch.randn(shape) for shape in {weight.shape for weight in self.weights}}
        self.gradients = [noise[weight.shape] for weight in self.weights]
        size = sum(weight.numel() for weight in self.weights)
        self.element_s = options.step_s / size
        self.bucket_mb = min(BUCKET_SHARE * 4 * size / 2**20, 25)

    def forward(self) -> Tensor:
        loss = torch.zeros(())
        for weight, gradient in zip(self.weights, self.gradients, strict=True):
            loss = LayerSleep.apply(loss + weight.flatten() @ gradient.flatten(), None, self.element_s * weight.numel())
        return loss


def time_step_s(model: DistributedDataParallel) -> float:
    return time_slowest_step_s(model, torch.optim.SGD(model.parameters(), 1e-3), UNTIMED_STEPS, TIMED_STEPS)


def time_hook_s(options: Namespace, state: object, hook: object) -> float:
    gc.collect()
    module = SleepingGPT(options)
    model = DistributedDataParallel(
        module, bucket_cap_mb=module.bucket_mb, init_sync=False, gradient_as_bucket_view=True
    )
    model.register_comm_hook(state, hook)
    return time_step_s(model)


def time_powersgd_s(options: Namespace, rank: int) -> float:
    module = SleepingGPT(options)
    section = {"name": "ddp", "compression": "low-rank", "rank": rank, "bucket_mb": module.bucket_mb}
    communication = DDPCommunication(method_section("ddp").model_validate(section), (), torch.float32, 1)
    model = communication.build(module, gradient_as_bucket_view=True)
    step_s = time_step_s(model)
    communication.wait_for_callbacks()
    return step_s


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--step-s", type=float, default=1.8)
    parser.add_argument("--bits", type=float, nargs="*", default=[0.5, 0.25])
    parser.add_argument("--ranks", type=int, nargs="*", default=[], help="of PowerSGD, whose first two steps are slow")
    options = parser.parse_args()
    load_tree_loops()  # or their definitions would stand in while numba compiles
    dist.init_process_group("gloo")
    plain_s = time_hook_s(options, None, noop_hook)
    row = {"seconds without communication": plain_s}
    for bits in options.bits:
        row[f"{bits:g} bits"] = plain_s / time_hook_s(options, decentral.TreeState(bits=bits), decentral.tree_hook)
    for rank in options.ranks:
        row[f"PowerSGD, rank {rank}"] = plain_s / time_powersgd_s(options, rank)
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps({name: round(value, 3) for name, value in row.items()}) + "\n")
    gc.collect()  # were DDP the group's last owner, it would join gloo's threads with Python's lock held
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
