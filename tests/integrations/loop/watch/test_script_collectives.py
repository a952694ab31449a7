"""A rank that leaves out a step before a collective of the script ends the job with both waits, in place of a hang."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from decentral.integrations.loop.watch import script_collectives
from tests.support.ports import find_port

SCRIPT = """
import sys, time, torch, decentral
import torch.distributed as dist

decentral.init()
model = torch.nn.Linear(4, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="dsgd")
for step in range(6):
    optimizer.zero_grad()
    loss = model(torch.full((4,), 1.0 + decentral.rank())).sum()
    loss.backward()
    is_odd_one = step == 3 and decentral.rank() == 1
    if is_odd_one and sys.argv[1] == "is slow":
        time.sleep(6)
    if not (is_odd_one and sys.argv[1] == "skips"):
        optimizer.step()
    dist.all_reduce(loss.detach())
decentral.shutdown()
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
@pytest.mark.parametrize("oddity", ["skips", "is slow"])
def test_a_skipped_step_is_an_error_and_a_slow_one_is_none(oddity: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    ranks = [
        subprocess.Popen(
            [sys.executable, "train.py", oddity],
            cwd=tmp_path,
            env=os.environ | job | {"RANK": str(rank), "LOCAL_RANK": str(rank)},
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    try:
        told = [rank.communicate(timeout=100)[1] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
    if oddity == "is slow":
        assert [rank.returncode for rank in ranks] == [0, 0], told
        return
    waits = "node 1 waits in `torch.distributed.all_reduce` (train.py, line 17) after 3 steps, and node 0 in optimizer"
    assert all(f"{waits}.step() of step 4" in text for text in told), told
    assert ranks[1].returncode == 2


@pytest.mark.usefixtures("_default_group")
def test_a_rank_with_a_higher_count_is_ended_only_within_a_collective(monkeypatch: pytest.MonkeyPatch) -> None:
    """gloo also counts `send` and `recv`. A rank that has used them must not be ended when it evaluates alone."""
    end_rank = Mock()
    monkeypatch.setattr(script_collectives, "end_rank", end_rank)
    monkeypatch.setattr(script_collectives, "PATIENCE_S", 0.0)
    reporter = Mock(periodic_tasks=[], report=Mock(neighbors=[1]), reports=Mock(run=0))
    reporter.read_progress.return_value = Mock(waits_since=None, begun_rounds={"0": 3})
    reporter.reports.read_many.return_value = [Mock(waited_s=5.0, collectives=0, begun_rounds={"0": 4})]
    script_collectives.SkippedStepWatch(Mock(), reporter)
    (look,) = reporter.periodic_tasks

    class LooksWhenSent:
        def __reduce__(self) -> tuple[type, tuple[()]]:
            look()
            return int, ()

    dist.barrier()
    look()
    end_rank.assert_not_called()
    dist.all_gather_object([None], LooksWhenSent())
    assert "waits in `torch.distributed.all_gather_object`" in str(end_rank.call_args.args[2])
