"""How near `bits="auto"` comes to the best fixed bits, on real ranks whose layers sleep.

    sudo python launch/netlab run --hosts 4 --rate 50mbit -- python -m launch.benchmarks.auto_bits

A row's speed is its throughput, relative to no communication, times the sample efficiency that `auto` assumes. The
fixed rows are the choice's neighbors in the table, as far as the speed still rises.
"""

import gc
import json
import sys
from argparse import ArgumentParser, Namespace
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
from decentral.runtime.trees.meter import FIRST_REVIEW, WARM_UP_STEPS
from launch.benchmarks.hook_steps import time_slowest_step_s


def time_step_s(options: Namespace, state: Any, hook: Any, untimed: int) -> float:
    """Return the step of new sleeping layers with a hook."""
    layers = SleepingLayers(round(options.parameters), options.step_s, 0.0, dist.get_rank())
    bucket_mb = layers.layer_mb * (LAYERS / options.buckets - 0.5)
    model = DistributedDataParallel(layers, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, init_sync=False)
    model.register_comm_hook(state, hook)
    optimizer = build_sgd(model.parameters())
    step_s = time_slowest_step_s(partial(model, torch.device("cpu")), optimizer, untimed, options.steps)
    gc.collect()
    return step_s


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=float, default=2.5e6)
    parser.add_argument("--step-s", type=float, default=0.45)
    parser.add_argument("--buckets", type=int, default=LAYERS)
    parser.add_argument("--steps", type=int, default=6)
    options = parser.parse_args()
    load_tree_loops()  # or their definitions would stand in while numba compiles
    dist.init_process_group("gloo")
    plain_s = time_step_s(options, None, noop_hook, WARM_UP_STEPS)
    state = decentral.TreeState(bits="auto")
    auto_s = time_step_s(options, state, decentral.tree_hook, FIRST_REVIEW)
    found: dict[str, Any] = decentral.stats(state)
    chosen = found["bits"]
    speeds = {"auto": CANDIDATES[chosen] * plain_s / auto_s}
    for side in (
        sorted(bits for bits in CANDIDATES if bits > chosen),
        sorted((bits for bits in CANDIDATES if bits < chosen), reverse=True),
    ):
        for bits in side:
            step_s = time_step_s(options, decentral.TreeState(bits=bits), decentral.tree_hook, WARM_UP_STEPS)
            speeds[str(bits)] = CANDIDATES[bits] * plain_s / step_s
            if speeds[str(bits)] < 0.97 * max(speeds.values()):
                break
    if found["ratio"] < 2:  # beyond that, it takes long and is far behind
        speeds["DDP, 16 bits"] = plain_s / time_step_s(options, None, fp16_compress_hook, WARM_UP_STEPS)
    if dist.get_rank() == 0:
        row = {name: found[name] for name in ("ratio", "bits", "speedup")} | speeds
        sys.stdout.write(json.dumps({name: round(value, 3) for name, value in row.items()}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
