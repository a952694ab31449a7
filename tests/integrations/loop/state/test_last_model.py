"""A supervised script that ends with code 0 has left its model, although the rank that was to save it has died."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral
from tests.cli.signal_handlers import restore_process as restore_process

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

SCRIPT = """\
import os, signal, sys, time
from pathlib import Path

import torch

import decentral

algorithm, saver, death = sys.argv[1:]
decentral.init({"survive": True})
rank = decentral.rank()
if Path("killed").exists():  # too late for the run
    while not Path("average.pt").exists():
        time.sleep(0.05)

def die(place):
    if place == death and rank == 0 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(rank)
model = torch.nn.Linear(8, 1, bias=False)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.05), algorithm=algorithm)
for epoch in range(2):
    for step in optimizer.steps(20 if algorithm == "streaming" else 5):
        inputs = torch.randn(32, 8)
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :1]).square().mean().backward()
        optimizer.step()
        die("loop" if epoch else "")
        time.sleep(0.005)
with decentral.evaluate_averaged(model):
    die("average")
    if decentral.should_save() if saver == "should_save" else rank == 0:
        torch.save(model.state_dict(), "model.pt")
    if rank == 1:
        torch.save(model.weight.detach().clone(), "average.pt")
if death == "end":
    decentral.unwrap(model)
    die("end")
"""


@pytest.mark.parametrize(
    ("algorithm", "saver", "death", "restarts", "file"),
    [
        ("streaming", "rank 0", "loop", 1, "model.pt"),
        ("dsgd", "rank 0", "loop", 1, "model.pt"),
        ("dsgd", "rank 0", "loop", 0, "decentral-model.safetensors"),
        ("dsgd", "should_save", "loop", 0, "model.pt"),
        ("dsgd", "should_save", "average", 1, "decentral-model.safetensors"),
        ("dsgd", "should_save", "average", 0, "decentral-model.safetensors"),
    ],
)
@pytest.mark.long_except("dsgd-rank 0-loop-1-model.pt", "dsgd-should_save-average-0-decentral-model.safetensors")
def test_the_average_of_the_living_is_saved(
    decentral: Command, tmp_path: Path, algorithm: str, saver: str, death: str, restarts: int, file: str
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    done = decentral("supervise", "--nproc", "3", "--restarts", str(restarts), "train.py", algorithm, saver, death)
    assert done.code == 0, done.err
    assert (tmp_path / "killed").exists()
    assert [path.name for path in tmp_path.glob("*model*")] == [file]
    saved = torch.load(tmp_path / file) if file == "model.pt" else load_file(tmp_path / file)
    assert torch.equal(saved["weight"], torch.load(tmp_path / "average.pt"))


@pytest.mark.long
def test_a_job_fails_if_its_saver_dies_when_the_others_have_left(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    done = decentral("supervise", "--nproc", "2", "--restarts", "0", "train.py", "dsgd", "rank 0", "end")
    assert done.code == 4
    assert done.line.endswith("and was the only node left to save the model")
