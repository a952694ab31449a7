"""Peak bytes a parameter on a GPU, by torch's allocator, with AdamW and a trainer's checkpoint.

    torchrun --master-port 29500 --nproc-per-node 2 -m tests.accelerator.device_memory

It prints one JSON mapping, by the parameters' dtype.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

import decentral
from decentral.integrations.trainers.merged_model import use_merged
from decentral.integrations.trainers.node_state import write_node_state

LAYERS, WIDTH, STEPS = 64, 768, 3


def measure_bytes(dtype: torch.dtype) -> float:
    """Return the peak of a few steps, a checkpoint beside the merged model, and a few more steps."""
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_stats().get("requested_bytes.all.current", 0)
    layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype, device="cuda") for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)  # whose temporaries are those of one tensor
    algorithm = {"name": "streaming", "outer_momentum": "auto"}
    model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="auto")
    for _ in range(2):
        for _ in range(STEPS):
            optimizer.begin_round()
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, decentral.rank() - 0.5)
            optimizer.step()
            optimizer.zero_grad()
        with use_merged(model), TemporaryDirectory() as folder:
            write_node_state(model, STEPS, Path(folder))
    peak = torch.cuda.memory_stats()["requested_bytes.all.peak"] - before
    decentral.unwrap(model)
    return peak / (LAYERS * WIDTH**2)


if __name__ == "__main__":
    decentral.init("gloo")
    torch.cuda.set_device(decentral.local_rank())
    found = {name: round(measure_bytes(getattr(torch, name)), 2) for name in ("bfloat16", "float32")}
    if decentral.rank() == 0:
        sys.stdout.write(json.dumps(found) + "\n")
    decentral.shutdown()
