"""Trains a recipe as a DDP script on real ranks, by the clock: with the hook, and with torch's PowerSGD.

    torchrun --master-port 29500 --nproc-per-node 8 -m launch.benchmarks.hook_training wide --bits 0.9 0.25 --ranks 3

It prints a step's seconds with a hook that sends nothing, and each run's test loss and seconds. The clock starts after
two steps, in which PowerSGD sends float32. Sample efficiencies are against the simulated DDP runs of `recipes`, which
have the same initial models, and on the recipe's number of ranks the same batches.
"""

import json
import warnings
from argparse import ArgumentParser
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import nan
from statistics import mean
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

from decentral.errors import Notice
from decentral.experiment.tasks.scoring import score
from decentral.runtime.trees.meter import WARM_UP_STEPS
from launch.benchmarks.hook_steps import build_ddp, build_powersgd, build_tree_hook
from launch.benchmarks.recipe_runs import prepare_recipe
from launch.benchmarks.recipe_tasks import WIDE_RECIPES, Recipe
from launch.benchmarks.recipes import KEPT, Study

PLAIN_STEPS = 20


def train(recipe: Recipe, seed: int, device: str, state: Any, hook: Callable[..., Any]) -> tuple[float, float]:
    """Return the test loss, which only rank 0 computes, and the seconds of the timed steps."""
    settings = replace(recipe, nodes=dist.get_world_size()).build_experiment(seed)
    prepared = prepare_recipe(recipe, settings | {"algorithm": "allreduce", "device": device})
    task = prepared.task
    factory = prepared.algorithm.local
    model = build_ddp(task.build_module(), state, hook, is_whole=False)
    optimizer = factory.constructor(model.parameters(), **factory.options, fused=True)
    batches = task.build_batches(dist.get_rank())
    for step in range(recipe.steps):
        if step == WARM_UP_STEPS:
            began_s = perf_counter()
        inputs, targets = batches.next()
        task.data.loss(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm)
        factory.begin_round(optimizer, step)
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    seconds = perf_counter() - began_s
    loss = score(model.module.cpu(), task.data, pass_size=task.pass_size).loss if dist.get_rank() == 0 else nan
    return loss, seconds


def say(line: str) -> None:
    if dist.get_rank() == 0:
        print(line, flush=True)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=WIDE_RECIPES)
    parser.add_argument("--bits", type=json.loads, nargs="*", default=[])
    parser.add_argument("--ranks", type=int, nargs="*", default=[], help="of PowerSGD")
    parser.add_argument("--seeds", type=int, help="number of seeds (default: the task's)")
    parser.add_argument("--device", default="cpu", help="on which the ranks train, such as cuda:0")
    options = parser.parse_args()
    recipe = WIDE_RECIPES[options.task]
    seeds = options.seeds or recipe.seeds
    study = Study(recipe, KEPT, device=options.device)
    hooks = {f"{bits:g} bits": partial(build_tree_hook, bits) for bits in options.bits}
    hooks |= {f"PowerSGD, rank {rank}": partial(build_powersgd, rank) for rank in options.ranks}
    warnings.simplefilter("ignore", Notice)
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo")
    _, plain_s = train(replace(recipe, steps=WARM_UP_STEPS + PLAIN_STEPS), 0, options.device, None, noop_hook)
    say(f"a step without communication: {plain_s / PLAIN_STEPS:.3f} s")
    for name, build_hook in hooks.items():
        losses = []
        for seed in range(seeds):
            loss, seconds = train(recipe, seed, options.device, *build_hook())
            losses.append(loss)
            say(f"{name}, seed {seed}: loss {loss:.3f} in {seconds:.0f} s")
        if dist.get_rank() == 0:
            say(f"{name}: sample efficiency {study.compare_with_ddp(mean(losses), seeds)}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
