"""A wrapped script that saves and ends is resumed by new processes, which inherit nothing but its files."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support.mpirun import environment

SCRIPT = """
from pathlib import Path

import torch
from torch import nn

import decentral

decentral.init()
rank = decentral.rank()
path = Path(f"saved-{rank}.pt")
is_resumed = path.exists()
torch.manual_seed(int(is_resumed))
model = nn.Linear(8, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
model, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "slowmo", "every": 4})


def train(steps):
    for step in steps:
        inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(2 * step + rank))
        optimizer.zero_grad()
        (model(inputs) - rank).square().mean().backward()
        optimizer.step()


if is_resumed:
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    decentral.load_state_dict(optimizer, saved["algorithm"])
else:
    train(range(6))
    saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(saved | {"algorithm": decentral.state_dict(optimizer)}, path)
train(range(6, 14))
torch.save(model.state_dict(), f"{'resumed' if is_resumed else 'whole'}-{rank}.pt")
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_new_processes_go_on_with_the_same_bits(tmp_path: Path) -> None:
    """Saved between two outer steps, so that the method's anchor, its momentum and the round all count."""
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"]
    for _ in range(2):
        done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=140)
        assert done.returncode == 0, done.stderr
    for rank in range(2):
        whole, resumed = (torch.load(tmp_path / f"{name}-{rank}.pt") for name in ("whole", "resumed"))
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
