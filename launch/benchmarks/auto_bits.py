"""How near `bits="auto"` comes to the best fixed bits, on real ranks whose layers sleep.

    sudo python launch/netlab run --hosts 4 --rate 50mbit -- python -m launch.benchmarks.auto_bits

A row's speed is its throughput, relative to no communication, times the sample efficiency that `auto` assumes. The
fixed rows are the choice's two neighbors on each side in the table.
"""

import gc
import json
import logging
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.compression.trees.bit_choice import CANDIDATES
from decentral.experiment.benchmarks.cluster import LAYERS, SleepingLayers, build_sgd
from decentral.primitives.warm_up import load_tree_loops
from decentral.runtime.trees.meter import FIRST_REVIEW
from launch.benchmarks.hook_steps import build_tree_hook, take_step, time_slowest_steps_s


def build_step(options: Namespace, state: Any, hook: Any) -> Callable[[], float]:
    """Return a function that takes and times a step of new sleeping layers with a hook."""
    layers = SleepingLayers(round(options.parameters), options.step_s, 0.0, dist.get_rank())
    bucket_mb = layers.layer_mb * (LAYERS / options.buckets - 0.5)
    model = DistributedDataParallel(layers, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, init_sync=False)
    model.register_comm_hook(state, hook)
    return partial(take_step, partial(model, torch.device("cpu")), build_sgd(model.parameters()))


def compare_bits(options: Namespace) -> dict[str, float]:
    """Return what `auto` has found, and the speed of each row."""
    state = decentral.TreeState(bits="auto")
    auto_step = build_step(options, state, decentral.tree_hook)
    for _ in range(FIRST_REVIEW):
        auto_step()
    found: dict[str, Any] = decentral.stats(state)
    table = sorted(CANDIDATES)
    chosen = table.index(found["bits"])
    rows = {"auto": (CANDIDATES[table[chosen]], auto_step)}
    for bits in (*table[:chosen][-2:], *table[chosen + 1 :][:2]):
        rows[str(bits)] = CANDIDATES[bits], build_step(options, *build_tree_hook(bits))
    if found["ratio"] < 2:  # beyond that, it takes long and is far behind
        rows["DDP, 16 bits"] = 1.0, build_step(options, None, fp16_compress_hook)
    efficiencies, steps = zip(*rows.values(), strict=True)
    plain_s, *steps_s = time_slowest_steps_s([build_step(options, None, noop_hook), *steps], options.steps)
    speeds = {name: share * plain_s / step_s for name, share, step_s in zip(rows, efficiencies, steps_s, strict=True)}
    return {name: found[name] for name in ("ratio", "bits", "speedup")} | speeds


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=float, default=2.5e6)
    parser.add_argument("--step-s", type=float, default=0.45)
    parser.add_argument("--buckets", type=int, default=LAYERS)
    parser.add_argument("--steps", type=int, default=10)
    options = parser.parse_args()
    load_tree_loops()  # or their definitions would stand in while numba compiles
    logging.getLogger("decentral").setLevel(logging.WARNING)  # a hook would report the other rows' steps as compute
    dist.init_process_group("gloo")
    row = compare_bits(options)
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps({name: round(value, 3) for name, value in row.items()}) + "\n")
    gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
