"""How a script ends under mpirun when one rank leaves early: MPI itself tells the others nothing."""

from pathlib import Path

import pytest

from tests.support.mpirun import mpirun

pytestmark = [pytest.mark.long, pytest.mark.processes]
SCRIPT = """
import sys

import torch

import decentral

order, leave = sys.argv[1:]
decentral.init("mpi")
model = torch.nn.Linear(500, 500)  # too large for MPI to send without the receiver
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "dsgd", "order": order})
for step in range(10):
    optimizer.zero_grad()
    model(torch.ones(1, 500)).mean().backward()
    if (decentral.rank(), step) == (1, 5):
        exec(leave)
    optimizer.step()
"""
ENDED = "node 1 finished after 5 steps, but node 0 takes more"


@pytest.mark.parametrize(
    ("order", "leave", "told"),
    [
        ("adapt-then-combine", "sys.exit(3)", ENDED),
        ("adapt-while-communicate", "sys.exit()", ENDED),
        ("adapt-then-combine", "raise ValueError('a bad sample')", "[rank 1] ValueError: a bad sample"),
    ],
    ids=["exit code", "exit during an exchange", "exception"],
)
def test_the_job_ends_and_says_why(order: str, leave: str, told: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    job = mpirun(2, tmp_path, "script.py", order, leave)
    assert job.returncode != 0
    assert told in job.stderr
    assert "Process received signal" not in job.stderr
