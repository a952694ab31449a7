"""Peak bytes a parameter on the device, with AdamW and a trainer's checkpoint, on the second device of `device.py`.

    torchrun --standalone --nproc-per-node 2 -m tests.accelerator.device_memory

It prints one JSON mapping, by the parameters' dtype. The stand-in has no side stream, so the buffer for that is added.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

import decentral
from decentral.algorithms.mixers.streams.device_copies import BUFFER_SHARE
from decentral.integrations.trainers.merged_model import use_merged
from decentral.integrations.trainers.node_state import write_node_state
from tests.accelerator import device

LAYERS, WIDTH, STEPS = 64, 768, 3


def measure_bytes(dtype: torch.dtype) -> float:
    """Return the peak of a few steps, a checkpoint beside the merged model, and a few more steps."""
    before = device.reset_peak_bytes()
    layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype, device=device.NAME) for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)  # whose temporaries are those of one tensor
    model, optimizer = decentral.wrap(model, optimizer, algorithm="streaming", topology="auto")
    for _ in range(2):
        for _ in range(STEPS):
            optimizer.begin_round()
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, decentral.rank() - 0.5)
            optimizer.step()
            optimizer.zero_grad()
        with use_merged(model), TemporaryDirectory() as folder:
            write_node_state(model, STEPS, Path(folder))
    peak = device.read_peak_bytes() - before
    decentral.unwrap(model)
    return peak / (LAYERS * WIDTH**2) + 4 * BUFFER_SHARE


if __name__ == "__main__":
    device.register()
    decentral.init("gloo")
    found = {name: round(measure_bytes(getattr(torch, name)), 2) for name in ("bfloat16", "float32")}
    if decentral.rank() == 0:
        sys.stdout.write(json.dumps(found) + "\n")
    decentral.shutdown()
