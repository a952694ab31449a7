"""Trains the recipe `wide` as a DDP script on real ranks, by the clock: with the hook, or with torch's PowerSGD.

    sudo python launch/netlab run --hosts 4 --rate 3mbit -- python -m launch.benchmarks.hook_training --bits 0.25

It prints the test loss, the seconds of the training, and those of a step with a hook that sends nothing. The clock
starts after two steps, in which PowerSGD sends float32.
"""

import json
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from math import cos, pi
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

import decentral
from decentral.runtime.trees.meter import WARM_UP_STEPS
from launch.benchmarks.below_one_bit import build_ddp
from launch.benchmarks.hook_steps import build_powersgd
from launch.benchmarks.recipe_data import Samples, load_pieces
from launch.benchmarks.recipe_models import WideGPT
from launch.benchmarks.recipe_tasks import WIDE_RECIPES

RECIPE = WIDE_RECIPES["wide"]
PLAIN_STEPS = 22


def schedule_lr(step: int) -> float:
    """Return the recipe's factor on the learning rate."""
    warm_up = RECIPE.steps // 10
    return (step + 1) / warm_up if step < warm_up else 0.55 + 0.45 * cos(pi * (step - warm_up) / (9 * warm_up))


def compute_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


def train(data: Samples, steps: int, state: Any, hook: Callable[..., Any]) -> tuple[nn.Module, float]:
    """Return the trained model, and the seconds of the timed steps."""
    torch.manual_seed(0)
    module = WideGPT(RECIPE.settings["model"]["width"])
    model = build_ddp(module, state, hook, is_whole=False)
    settings = {key: value for key, value in RECIPE.optimizer.items() if key != "name"}
    optimizer = torch.optim.AdamW(model.parameters(), **settings, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule_lr)
    batches = torch.arange(steps * RECIPE.batch).view(steps, dist.get_world_size(), -1)[:, dist.get_rank()]
    for step, batch in enumerate(batches):
        if step == WARM_UP_STEPS:
            began_s = perf_counter()
        compute_loss(model, data.train_inputs[batch], data.train_targets[batch]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), RECIPE.settings["max_grad_norm"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    dist.barrier()
    return module, perf_counter() - began_s


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    method = parser.add_mutually_exclusive_group(required=True)
    method.add_argument("--bits", type=json.loads)
    method.add_argument("--rank", type=int, help="of PowerSGD")
    options = parser.parse_args()
    data = load_pieces()
    dist.init_process_group("gloo")
    _, plain_s = train(data, PLAIN_STEPS, None, noop_hook)
    if options.rank:
        module, seconds = train(data, RECIPE.steps, *build_powersgd(options.rank))
    else:
        module, seconds = train(data, RECIPE.steps, decentral.TreeState(bits=options.bits), decentral.tree_hook)
    if dist.get_rank() == 0:
        with torch.no_grad():
            loss = float(compute_loss(module, data.test_inputs, data.test_targets))
        row = {"loss": loss, "seconds": seconds, "plain step": plain_s / (PLAIN_STEPS - WARM_UP_STEPS)}
        sys.stdout.write(json.dumps({name: round(value, 3) for name, value in row.items()}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
