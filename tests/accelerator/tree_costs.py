"""What `tree_hook` adds to DDP on imitated GPUs, on the complete graph: launches a bucket, waits and memory.

    python -m tests.accelerator.stand_in torchrun --master-port 29500 --nproc-per-node 4 -m tests.accelerator.tree_costs

The baseline is DDP with a hook that does nothing, since DDP's all-reduce needs no memory of torch. Models of two depths
are counted, and their memory is extrapolated to a billion parameters. Rank 0 prints one JSON mapping, by bits.
"""

import gc
import json
import os
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

import decentral
from tests.accelerator.stand_in import records

PARAMETERS = 10**9
WIDTH = 2048
DEPTHS = (4, 6)
"""Both have more buckets than there are lanes."""
BUCKET_MB = 16
STALLED_STEPS = 3


class Step(NamedTuple):
    """The counts of one step. `waits` are those within the hook, since DDP itself waits to time its first steps."""

    buckets: int
    launches: int
    waits: int
    peak_bytes: int


class Layers(nn.Module):
    """Square matrices and their biases. There are no activations, whose memory could hide that of the hook."""

    def __init__(self, depth: int) -> None:
        super().__init__()
        shapes = depth * [(WIDTH, WIDTH), (WIDTH,)]
        self.tensors = nn.ParameterList(torch.empty(shape, device="cuda") for shape in shapes)

    def forward(self) -> Tensor:
        return torch.stack([tensor.sum() for tensor in self.tensors]).sum()


def count_kernels() -> int:
    return records.count_launches() - records.count_fused_transfers()


def count_steps(depth: int, state: Any, hook: Callable[..., Any]) -> dict[str, Step]:
    """Count the first step, in which DDP has one bucket, the second, in which it rebuilds them, and later ones."""
    gc.collect()
    model = DistributedDataParallel(Layers(depth), init_sync=False, bucket_cap_mb=BUCKET_MB)
    waits = []

    def count_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        before = records.count_waits()
        future = hook(state, bucket)
        waits.append(records.count_waits() - before)
        return future

    def take_step() -> Step:
        waits.clear()
        model.zero_grad()
        torch.cuda.reset_peak_memory_stats()
        before = count_kernels()
        model().backward()
        peak_bytes = torch.cuda.memory_stats()["requested_bytes.all.peak"]
        return Step(len(waits), count_kernels() - before, sum(waits), peak_bytes)

    model.register_comm_hook(state, count_hook)
    first = take_step()
    second = take_step()
    records.stall(True)  # the host runs ahead of the GPU, and memory that torch keeps for a transfer is not released
    try:
        later = [take_step() for _ in range(STALLED_STEPS)]
    finally:
        records.stall(False)
    return {"first": first, "second": second, "later": Step(*map(max, zip(*later, strict=True)))}


def extrapolate_bytes(counts: list[dict[str, Step]], baselines: list[dict[str, Step]], step: str) -> float:
    """Return the bytes a parameter by which a step's peak exceeds the baseline's, given the counts at both depths."""
    small, large = (counts[index][step].peak_bytes - baselines[index][step].peak_bytes for index in (0, 1))
    further_layers = PARAMETERS / (WIDTH * (WIDTH + 1)) - DEPTHS[0]
    return round((small + (large - small) / (DEPTHS[1] - DEPTHS[0]) * further_layers) / PARAMETERS, 4)


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--bits", nargs="+", type=json.loads, default=[4, 2, 0.5])
    options = parser.parse_args()
    records.skip_triton_kernels()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    baselines = [count_steps(depth, None, noop_hook) for depth in DEPTHS]
    found = {}
    for bits in options.bits:
        counts = [count_steps(depth, decentral.TreeState(bits=bits), decentral.tree_hook) for depth in DEPTHS]
        later = counts[-1]["later"]
        found[bits] = {
            "launches_a_bucket": (later.launches - baselines[-1]["later"].launches) / later.buckets,
            "waits": later.waits,
            "bytes_a_parameter": {step: extrapolate_bytes(counts, baselines, step) for step in counts[0]},
        }
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps(found) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
