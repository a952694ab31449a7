"""The NCCL path on real hardware: `make test-gpu`. The same tests run on the CPU among the long ones."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.utils import parameters_to_vector

import decentral
from tests.docs.test_commands import type_commands

on_two_gpus = [pytest.mark.gpu, pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")]
pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore:streaming steps"),
    pytest.mark.parametrize(
        ("device", "transport"), [("cpu", "gloo"), pytest.param("cuda", "nccl", marks=on_two_gpus)]
    ),
]
METHODS = {  # one for each way in which numbers travel over NCCL
    "exchange": "dsgd",
    "overlap": {"name": "dsgd", "order": "adapt-while-communicate"},
    "kernels": {"name": "choco", "compression": "top-k", "consensus_step": 0.1},
    "side stream": {"name": "streaming", "schedule": {"delay": 2}},
    "tokens": {"name": "mcgd", "route": "seeded"},
    "collective": "allreduce",
}
LOOP = """
import sys, torch, decentral
device, transport = sys.argv[1:]
decentral.init(transport, timeout_s=60)
if device == "cuda":
    torch.cuda.set_device(decentral.local_rank())
model = torch.nn.Linear(1, 1, bias=False, device=device)
torch.nn.init.zeros_(model.weight)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=1))
for _ in range(10):
    optimizer.zero_grad()
    model(torch.full((1,), 1.0 + 2 * decentral.rank(), device=device)).sum().backward()
    optimizer.step()
assert model.weight.item() == -20, model.weight
own = torch.tensor(float(decentral.rank()), device=device)
assert decentral.neighbors(device=own.device).mix(own).item() == 0.5
"""
STREAMING_LOOP = """
import contextlib, sys, time, torch, decentral
device = sys.argv[1]
decentral.init(sys.argv[2], timeout_s=60)
own_stream = contextlib.nullcontext()
if device == "cuda":
    torch.cuda.set_device(decentral.local_rank())
    own_stream = torch.cuda.stream(torch.cuda.Stream())
model = torch.nn.Linear(2048, 2048, bias=False, device=device, dtype=torch.bfloat16)
torch.nn.init.zeros_(model.weight)
algorithm = {"name": "streaming", "bits": 8, "outer_momentum": 0}
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=1), algorithm=algorithm)
if device == "cuda":
    torch.cuda.synchronize()
with own_stream:
    model.weight.grad = torch.full_like(model.weight, 1.0 - 2 * decentral.rank())
    for step in range(100):
        if device == "cuda" and step == 3:
            torch.cuda.set_sync_debug_mode("error")
        optimizer.step()
        model.weight.grad.zero_()
        time.sleep(0.02)
        if device == "cuda" and step == 2:  # while the first fragments travel
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                model.weight.grad.zero_()
                time.sleep(0.1)
    if device == "cuda":
        torch.cuda.set_sync_debug_mode("default")
    assert model.weight.abs().max().item() < 0.01, model.weight
decentral.shutdown()
"""


@pytest.mark.parametrize("path", METHODS)
def test_ranks_have_the_models_of_the_simulator(path: str, device: str, transport: str, tmp_path: Path) -> None:
    experiment: dict[str, Any] = {"nodes": 2, "rounds": 20, "data": "digits", "model": "mlp", "topology": "ring"}
    experiment |= {"algorithm": METHODS[path], "device": device}
    real = decentral.train(experiment, transport=transport, out=tmp_path / "real")
    simulated = decentral.simulate(experiment, out=tmp_path / "simulated")
    for node in range(2):
        first, second = (parameters_to_vector(run.model(node).parameters()).cpu() for run in (real, simulated))
        torch.testing.assert_close(first, second, rtol=0, atol=1e-4)


@pytest.mark.parametrize("loop", [LOOP, STREAMING_LOOP], ids=["gossip", "free-running streams"])
def test_a_script_averages_with_its_neighbor(loop: str, device: str, transport: str, tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(loop)
    torchrun = f"{sys.executable} -m torch.distributed.run --standalone --nproc-per-node 2"
    done = type_commands(f"{torchrun} loop.py {device} {transport}", tmp_path)
    assert done.returncode == 0, done.stdout[-3000:]
