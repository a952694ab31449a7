"""What a step costs on an imitated GPU: kernels and transfers, waits of the host, copies to it, and memory.

    python -m tests.accelerator.stand_in torchrun --master-port 29500 --nproc-per-node 3 -m tests.accelerator.step_costs

Each method trains models of two sizes with AdamW, and the figures are extrapolated along the line through both. They
are what rank 0 needs beyond a plain loop, and are printed as one JSON mapping. The number of tensors is that of a
transformer with a billion parameters. `records.count_launches` says what the count leaves out.
"""

import gc
import json
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.algorithms.streaming import scheduled
from decentral.algorithms.streaming.pace_choice import WARMUP_STEPS
from decentral.algorithms.streaming.pass_schedule import SHORTEST_FRAGMENT, PassPace
from decentral.algorithms.streaming.stream_options import FRAGMENTS
from decentral.runtime import pieces
from tests.accelerator.stand_in import records

PARAMETERS = 10**9
TENSORS = 256
STALLED_STEPS = 2
DDP_TIMED_STEPS = 10  # in these first steps, and in each hundredth, DDP waits for the GPU to time itself
PIECE = pieces.GPU_PIECE_BYTES // 4
AUTO = {"algorithm": {"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}, "topology": "auto"}


class Method(NamedTuple):
    """A way to train.

    Attributes:
        pace: what `schedule: auto` is made to choose, since the stand-in's times mean nothing.
        sizes: of the two models; large enough to be cut by the same rule as a billion numbers.
        first_steps: the steps that are not counted.
    """

    wrap: Callable[[nn.Module, Any], tuple[nn.Module, Any]]
    pace: PassPace | None = None
    sizes: tuple[int, int] = (FRAGMENTS * SHORTEST_FRAGMENT, FRAGMENTS * SHORTEST_FRAGMENT * 3 // 2)
    first_steps: int = max(WARMUP_STEPS + 3, DDP_TIMED_STEPS + 1)


PLAIN = Method(lambda model, optimizer: (model, optimizer), first_steps=1)
METHODS = {
    "dsgd": Method(
        decentral.wrap, sizes=(pieces.PIECES_IN_FLIGHT * PIECE, (pieces.PIECES_IN_FLIGHT + 1) * PIECE), first_steps=2
    ),
    "auto": Method(lambda *given: decentral.wrap(*given, **AUTO), PassPace()),
    "auto-delayed": Method(lambda *given: decentral.wrap(*given, **AUTO), PassPace(2, 2)),
    # Last, since DDP leaves memory behind. Its count is too low: these models have too few buckets to extrapolate.
    "ddp": Method(lambda model, optimizer: (DistributedDataParallel(model), optimizer)),
}


class Weights(nn.Module):
    """A model without activations, whose loss is a multiple of the sum of its weights."""

    def __init__(self, size: int, dtype: torch.dtype, tensors: int) -> None:
        super().__init__()
        self.tensors = nn.ParameterList(
            torch.zeros(size // tensors, dtype=dtype, device="cuda") for _ in range(tensors)
        )

    def forward(self) -> Tensor:
        return torch.stack([tensor.sum() for tensor in self.tensors]).sum() * (1 + torch.distributed.get_rank())


def read_counters() -> Tensor:
    return torch.tensor([records.count_launches(), records.count_waits(), records.count_bytes_to_host()])


def measure_costs(method: Method, size: int, dtype: torch.dtype, tensors: int = TENSORS) -> Tensor:
    """Return the most launches, waits and bytes to the host of a late step, and its peak of bytes on the GPU."""
    gc.collect()  # so that `wrap` closes the links of the last model
    model = Weights(size, dtype, tensors)
    model, optimizer = method.wrap(model, torch.optim.AdamW(model.parameters(), fused=True))

    def take_step() -> Tensor:
        before = read_counters()
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
        return read_counters() - before

    with patch.object(scheduled, "choose_pace", return_value=method.pace):
        for _ in range(method.first_steps):
            take_step()
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    records.stall(True)  # a host that polls for the GPU would not get on
    try:
        counts = torch.stack([take_step() for _ in range(STALLED_STEPS)]).amax(0)
    finally:
        records.stall(False)
    peak_bytes = torch.cuda.memory_stats()["requested_bytes.all.peak"]
    return torch.tensor([*counts, peak_bytes], dtype=torch.float64)


def extrapolate_costs(method: Method, dtype: torch.dtype) -> Tensor:
    """Return the results of `measure_costs` for `PARAMETERS`."""
    small, large = method.sizes
    costs = [measure_costs(method, size, dtype) for size in (small, large)]
    return torch.lerp(*costs, (PARAMETERS - small) / (large - small)).round().long()


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[*METHODS])
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    options = parser.parse_args()
    dtype = getattr(torch, options.dtype)
    records.skip_triton_kernels()
    decentral.init("nccl", timeout_s=60)
    torch.cuda.set_device(decentral.local_rank())
    plain = extrapolate_costs(PLAIN, dtype)
    found = {}
    for name in options.methods:
        launches, waits, to_host, peak = (extrapolate_costs(METHODS[name], dtype) - plain).tolist()
        found[name] = {"launches": launches, "waits": waits, "bytes_to_host": to_host}
        found[name]["bytes_a_parameter"] = round(peak / PARAMETERS, 2)
    if torch.distributed.get_rank() == 0:
        sys.stdout.write(json.dumps(found) + "\n")
    decentral.shutdown()


if __name__ == "__main__":
    main()
