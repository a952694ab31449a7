"""What scripts for DDP do works after the README's two lines, or gets a line that says what to write."""

import json
from pathlib import Path

import pytest

from tests.integrations.loop.launchers import run
from tests.integrations.trainers.ranks import TORCHRUN

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

CONVERTED = """\
import builtins, json, sys
from contextlib import nullcontext
from pathlib import Path
import torch
import torch.distributed as dist
import decentral


def silence_other_ranks(show):
    def print(*words, **options):
        if dist.get_rank() == 0:
            show(*words, **options)

    builtins.print = print


decentral.init()
silence_other_ranks(print)
rank, last = dist.get_rank(), int(sys.argv[1])
torch.manual_seed(rank)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters())
first = 0
if Path("checkpoint.pt").exists():
    weights, state, first = torch.load("checkpoint.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
algorithm = {"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}
model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology="auto")
for step in range(first, last):
    optimizer.param_groups[0]["lr"] = 0.05 * (1 - step / 200)
    for part in range(2):
        with nullcontext() if part else model.no_sync():
            inputs = torch.randn(16, 8)
            loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
            loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 9:
        dist.all_reduce(loss := loss.detach())
    if step % 50 == 49 and rank == 0:
        with torch.no_grad():
            error = (model(torch.eye(8)) - 1).square().mean().item()
        torch.save([model.state_dict(), optimizer.state_dict(), step + 1], "checkpoint.pt")
        print(json.dumps([step + 1, error]), file=open("errors", "a"))
dist.destroy_process_group()
if last == 200:
    model.module
"""


def test_a_converted_script_keeps_its_loop_and_is_told_of_model_module(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(CONVERTED)
    code, log = run(tmp_path, *TORCHRUN, "train.py", 50)
    assert code == 0, log
    code, log = run(tmp_path, *TORCHRUN, "train.py", 200)
    steps, errors = zip(*map(json.loads, (tmp_path / "errors").read_text().splitlines()), strict=True)
    assert steps == (50, 100, 150, 200), log
    assert errors[-1] < 0.05  # from about 1; how far below depends on the schedule, and so on the load of the machine
    assert code
    assert "write `model` in place of `model.module`" in log
    assert "UserWarning" not in log


COMMUNICATING = """\
import sys
import torch
import torch.distributed as dist
import decentral
from decentral.integrations.loop.watch import script_collectives


class Averaging(torch.optim.SGD):
    def step(self):
        dist.all_reduce(self.param_groups[0]["params"][0].grad)
        super().step()


def train(kind, algorithm, after_step):
    model = torch.nn.Linear(8, 1)
    model, optimizer = decentral.wrap(model, kind(model.parameters(), lr=0.01), algorithm=algorithm)
    for step in optimizer.steps(20):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        after_step()


script_collectives.PATIENCE_S = 0.5
decentral.init()
train(Averaging, "dsgd", dist.barrier)
met = iter([dist.barrier, lambda: dist.all_reduce(torch.ones(1))][: 2 - decentral.rank()])
train(torch.optim.SGD, sys.argv[1], lambda: next(met, int)())
"""


@pytest.mark.parametrize("algorithm", ["streaming", "ad-psgd", "swift"])  # they wait by responder, message and push
@pytest.mark.long_except("streaming")
def test_collectives_of_an_optimizer_and_within_steps_are_named(algorithm: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(COMMUNICATING)
    code, log = run(tmp_path, *TORCHRUN, "train.py", algorithm)
    assert code
    assert log.count("Averaging calls torch.distributed in its step") == 1
    call = "`torch.distributed.all_reduce` (train.py, line 26) within `optimizer.steps`"
    assert f"node 0 waits in {call}" in log
    assert f"decentral: found node 0 waiting in {call}" in log
