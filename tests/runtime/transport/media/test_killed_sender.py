"""A process is killed while it sends a message over gloo; no timeout is short enough to save its neighbors."""

import os
import sys
from pathlib import Path

import pytest
import torch

from tests.integrations.loop.launchers import SUPERVISE, run

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, which paces TCP")]

SCRIPT = """\
from pathlib import Path
import torch
import decentral
from tests.runtime.transport.media.slow_death import die_while_sending

decentral.init({"name": "gloo", "survive": True, "patience_s": 3600, "timeout_s": 3600})
rank = decentral.rank()
model = torch.nn.Linear(1000, 1000, bias=False)
torch.nn.init.constant_(model.weight, rank)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
model, optimizer = decentral.wrap(model, optimizer, algorithm="dsgd", topology="complete", synchronize=False)
for step in range(3):
    if step == 0 and rank == 2:
        die_while_sending(after_bytes=100_000)
    model(torch.ones(1000)).sum().backward()
    optimizer.step()
    if step == 0:
        torch.save(torch.stack(model.weight.detach().aminmax()).unique(), f"first-{rank}")
Path(f"neighbors-{rank}").write_text(str(decentral.stats(model)["living_neighbors"]))
"""


def test_the_others_go_on_and_use_nothing_of_half_a_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each node gives the weight of the dead one to its own model, so the mean of the living stays."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[4]), prepend=os.pathsep)
    (tmp_path / "train.py").write_text(SCRIPT)
    code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", 3, "--restarts", 0, "train.py")
    assert code == 0, log
    assert "node 2 was terminated by SIGKILL" in log
    for rank, expected in enumerate([1 / 3, 2 / 3]):
        assert torch.load(tmp_path / f"first-{rank}").tolist() == pytest.approx([expected])
        assert (tmp_path / f"neighbors-{rank}").read_text() == "1"
