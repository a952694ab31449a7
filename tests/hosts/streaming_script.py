"""The loop of the manual with `streaming`, as a script for hosts; a file `hurry` or `linger` sets its pace."""

import sys
from collections.abc import Sequence

from tests.hosts.hosts import DECENTRAL, Hosts

SCRIPT = """\
import json, os, time
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

import decentral

max_nodes = int(os.environ.get("MAX_NODES", 0)) or None
survives = "DECENTRAL_SUPERVISED_SCRIPT" in os.environ
decentral.init({"survive": survives, "patience_s": float(os.environ.get("PATIENCE_S", 5))}, max_nodes=max_nodes)
torch.manual_seed(0)
teacher, test = torch.randn(32, 10), torch.randn(2000, 32)
torch.manual_seed(decentral.rank() + 1)
model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
Path("first-weights").write_bytes(model[0].weight.detach().numpy().tobytes())
optimizer = torch.optim.SGD(model.parameters(), float(os.environ.get("RATE", 0.02)), momentum=0.9)
topology = os.environ.get("TOPOLOGY", "auto")
algorithm = {"name": "streaming", "outer_momentum": "auto", "max_slowdown": 1}  # all nodes have the same data
model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology=topology)
steps, epochs = int(os.environ.get("STEPS", 100)), int(os.environ.get("EPOCHS", 2))
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, steps * epochs)
with open(f"steps-{decentral.rank()}", "a", buffering=1) as log:
    for epoch in range(epochs):
        for step in optimizer.steps(steps, scheduler=scheduler):
            inputs = torch.randn(32, 32)
            optimizer.zero_grad()
            cross_entropy(model(inputs), (inputs @ teacher).argmax(1)).backward()
            optimizer.step()
            print(step, decentral.stats(optimizer)["living_neighbors"], time.monotonic(), file=log)
            time.sleep(0.005 if Path("hurry").exists() else float(os.environ.get("STEP_S", 0.05)))
            if Path("linger").exists():
                time.sleep(1)
with decentral.evaluate_averaged(model), torch.no_grad():
    loss = cross_entropy(model(test), (test @ teacher).argmax(1)).item()
Path(f"result-{decentral.rank()}").write_text(json.dumps([loss, scheduler.get_last_lr()[0]]))
decentral.shutdown()
"""
SUPERVISE = (*DECENTRAL, "supervise", "train.py")
PLAIN = (sys.executable, "train.py")


def read_steps(hosts: Hosts, host: int) -> list[tuple[int, int, float]]:
    """Return the job's step, the number of living neighbors and the time after each step of a host."""
    lines = [line for path in hosts.get_disk(host).glob("steps-*") for line in path.read_text().split("\n")[:-1]]
    return [(int(step), int(living), float(time)) for step, living, time in map(str.split, lines)]


def count_living(hosts: Hosts, which: Sequence[int]) -> set[int | None]:
    """Return the numbers of living neighbors that some hosts have had in their last step."""
    return {steps[-1][1] if (steps := read_steps(hosts, host)) else None for host in which}


def read_result(hosts: Hosts, which: Sequence[int]) -> tuple[float, float]:
    """Return the loss of the merged model and the last rate, which must be the same on some hosts."""
    (text,) = {next(hosts.get_disk(host).glob("result-*")).read_text() for host in which}
    loss, rate = map(float, text.strip("[]").split(","))
    return loss, rate
