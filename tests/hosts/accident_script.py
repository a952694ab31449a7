"""The manual's loop with `survive`, as a script on hosts.

Variables change it. A file `accident` makes one happen, and a file `hurry` ends the sleep between steps.
"""

import json
import os
import sys
import time
from pathlib import Path
from zlib import crc32

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral

EPOCHS, STEPS = int(os.environ.get("EPOCHS", "3")), int(os.environ.get("STEPS", "40"))
STEP_S, RATE = float(os.environ.get("STEP_S", "0.125")), float(os.environ.get("RATE", "0.08"))
SHIFT = int(os.environ.get("SHIFT", "0"))

transport = {"survive": True, "independent_hosts": "INDEPENDENT" in os.environ, "heal": "HEAL" in os.environ}
timeout_s, places = (int(os.environ.get(name, "0")) or None for name in ("TIMEOUT_S", "MAX_NODES"))
decentral.init(transport, timeout_s=timeout_s, max_nodes=places)
torch.manual_seed(0)
teacher, test = torch.randn(32, 10), torch.randn(4000, 32)
model = nn.Sequential(nn.Linear(32, 64), nn.Tanh() if "TANH" in os.environ else nn.ReLU(), nn.Linear(64, 10))
torch.manual_seed(os.getpid())
inner = torch.optim.SGD(model.parameters(), RATE, momentum=0.9)
algorithm = {"name": "streaming", "outer_momentum": "auto", "max_slowdown": 1}  # all nodes have the same data
if TREES := os.environ.get("TREES"):  # names the graph
    algorithm = {"name": "tree-allreduce", "bits": 2}
_, optimizer = decentral.wrap(model, inner, algorithm=algorithm, topology=TREES or "auto")
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * STEPS)

checkpoint = Path("checkpoint.pt")
start = None
if checkpoint.exists():
    weights, local, schedule, algorithm = torch.load(checkpoint)
    model.load_state_dict(weights)
    optimizer.load_state_dict(local)
    scheduler.load_state_dict(schedule)
    if os.environ.get("RESUMES_BY") == "start":
        start = scheduler.last_epoch
    else:
        decentral.load_state_dict(optimizer, algorithm)


def have_accident() -> None:
    """Let the accident happen that the file names, between the backward pass and the step."""
    if not (file := Path("accident")).exists():
        return
    kind = file.read_text()
    file.unlink()
    if kind == "memory":
        torch.empty(1 << 50)
    if kind == "hang":
        time.sleep(3600)
    if kind == "exit":
        sys.exit(0)
    if kind == "exception":
        raise ValueError("the script's own")
    with torch.no_grad():
        for parameter in model.parameters():
            assert parameter.grad is not None
            parameter.grad.mul_(1e5 if kind == "spike" else 1)
            parameter.mul_(1000 if kind == "weights" else 1)


def log(name: str, **values: object) -> None:
    """Add a line of JSON to a file."""
    with Path(name).open("a") as file:
        file.write(json.dumps({"time_s": time.monotonic(), **values}) + "\n")


def train(step: int) -> None:
    inputs = torch.randn(32, 32)
    optimizer.zero_grad()
    cross_entropy(model(inputs), ((inputs @ teacher).argmax(1) + SHIFT) % 10).backward()  # type: ignore[no-untyped-call]
    have_accident()
    optimizer.step()
    largest = max(parameter.abs().max().item() for parameter in model.parameters())
    tensors = [tensor for p in model.parameters() for tensor in (p, *inner.state.get(p, {}).values())]
    state = crc32(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors))
    log("steps.jsonl", step=step, rate=scheduler.get_last_lr()[0], largest=largest, state=state, process=os.getpid())
    time.sleep(0.005 if Path("hurry").exists() else STEP_S)


def save(epoch: int) -> None:
    states = [model.state_dict(), optimizer.state_dict(), scheduler.state_dict(), decentral.state_dict(optimizer)]
    torch.save(states, "checkpoint.new")
    Path(f"epoch-{epoch}.pt").write_bytes(Path("checkpoint.new").read_bytes())
    Path("checkpoint.new").replace(checkpoint)


def evaluate(epoch: int) -> None:
    with decentral.evaluate_averaged(model), torch.no_grad():
        outputs, labels = model(test), (test @ teacher).argmax(1)
        log(
            "epochs.jsonl",
            epoch=epoch,
            nodes=decentral.stats(optimizer)["averaged_nodes"],
            loss=cross_entropy(outputs, labels).item(),
            accuracy=(outputs.argmax(1) == labels).float().mean().item(),
            model=crc32(outputs.numpy().tobytes()),
        )
        if decentral.should_save() and epoch == EPOCHS - 1:
            torch.save(model.state_dict(), "model.pt")


def end_epoch(step: int) -> None:
    save(step // STEPS - 1)
    evaluate(step // STEPS - 1)


if "ONE_LOOP" in os.environ:
    for step in optimizer.steps(EPOCHS * STEPS, scheduler=scheduler, every={STEPS: end_epoch}):
        train(step)
else:
    for epoch in range(EPOCHS):
        has_trained = False
        for step in optimizer.steps(STEPS, start=start, epoch=epoch, scheduler=scheduler):
            train(step)
            has_trained = True
        if has_trained:
            save(epoch)
        evaluate(epoch)
if "SAVES_LATE" in os.environ:
    decentral.unwrap(model)
    log("unwrapped.jsonl")
    if decentral.should_save():
        time.sleep(3600)
decentral.shutdown()
