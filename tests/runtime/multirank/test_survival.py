"""A node of several ranks leaves and comes back as a whole, under `decentral supervise` on one machine."""

import json
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.jobs import wait_until
from tests.integrations.loop.launchers import PATIENCE_S, SUPERVISE, start
from tests.runtime.multirank.surviving_script import SCRIPT, read_steps

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
long = pytest.mark.long
SCHEDULED = {"name": "streaming", "outer_momentum": "auto", "schedule": {}}
TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 4


@contextmanager
def run_job(folder: Path, launcher: Sequence[object] = (*SUPERVISE, "--nproc", 4), **settings: Any) -> Iterator[Any]:
    """Yield a job once all its ranks train; afterwards let it hurry to its end."""
    (folder / "train.py").write_text(SCRIPT)
    pace = {"steps": 30, "batch": 256, "later_s": 1.5}  # a slow second epoch leaves time for a return
    settings = {"ranks_per_node": 2, "topology": "complete"} | pace | settings
    with start(folder, sys.executable, *launcher, "train.py", json.dumps(settings)) as job:
        wait_until(lambda: job.poll() is not None or all(len(read_steps(folder, rank)) > 3 for rank in range(4)))
        assert job.poll() is None, (folder / "log").read_text()
        yield job
        (folder / "hurry").touch()
        assert job.wait(PATIENCE_S) == 0, (folder / "log").read_text()


def check_results(folder: Path, ranks: Sequence[int]) -> None:
    """Assert that just these ranks have ended with one good model, and at the end of their schedule."""
    results = {int(path.name[7:]): json.loads(path.read_text()) for path in folder.glob("result-*")}
    assert sorted(results) == [*ranks]
    ((loss, decay),) = {(each["loss"], each["decay"]) for each in results.values()}
    assert loss < 0.6
    assert decay == pytest.approx(0.1, abs=0.01)
    assert "Traceback" not in (folder / "log").read_text()


def wait_for_steps(job: Any, folder: Path, rank: int, holds: Any) -> None:
    """Wait until the last three steps of a rank are as required."""
    wait_until(lambda: job.poll() is not None or all(map(holds, read_steps(folder, rank)[-3:])))
    assert job.poll() is None, (folder / "log").read_text()


@pytest.mark.parametrize(
    ("victim", "settings"),
    [
        (3, {"replicas": 1}),
        pytest.param(0, {"has_own_group": True, "width": 30_000, "lr": 0.001, "steps": 75, "batch": 32}, marks=long),
        pytest.param(1, {"replicas": 2}, marks=long),
        pytest.param(2, {"algorithm": "dsgd"}, marks=long),
        pytest.param(1, {"algorithm": SCHEDULED, "replicas": 2, "steps": 150, "batch": 32, "later_s": 0.3}, marks=long),
        pytest.param(3, {"launcher": (*TORCHRUN, *SUPERVISE)}, marks=long),
    ],
    ids=["shards", "copies in pieces", "hsdp", "rounds", "hsdp in rounds", "torchrun"],
)
def test_a_node_that_loses_a_rank_returns_as_a_whole(victim: int, settings: dict[str, Any], tmp_path: Path) -> None:
    node = victim // 2
    with run_job(tmp_path, **settings) as job:
        first = [read_steps(tmp_path, rank)[-1].process for rank in range(4)]
        os.kill(first[victim], signal.SIGKILL)
        for rank in (2 * node, 2 * node + 1):
            wait_for_steps(job, tmp_path, rank, lambda step: step.process not in first)
    check_results(tmp_path, range(4))
    assert [read_steps(tmp_path, rank)[-1].process in first for rank in range(4)] == [r // 2 != node for r in range(4)]
    log = (tmp_path / "log").read_text()
    assert f"rank {victim % 2} of node {node} was terminated by SIGKILL" in log
    assert log.count("; restarting it") == 1


@long
@pytest.mark.parametrize("algorithm", ["streaming", "dsgd"])
def test_a_node_with_a_frozen_rank_is_left_out_and_comes_back(algorithm: str, tmp_path: Path) -> None:
    """Only the frozen rank's links fall silent, and its node's other rank has to leave with it."""
    with run_job(tmp_path, algorithm=algorithm, patience_s=2, steps=50, later_s=0.5) as job:
        process = read_steps(tmp_path, 3)[-1].process
        os.kill(process, signal.SIGSTOP)
        wait_for_steps(job, tmp_path, 1, lambda step: not step.living)
        os.kill(process, signal.SIGCONT)
        for rank in (0, 1):
            wait_for_steps(job, tmp_path, rank, lambda step: step.living)
    check_results(tmp_path, range(4))
    assert {step.process for step in read_steps(tmp_path, 3)} == {process}
    assert "node 1 rejoined with the model of node 0" in (tmp_path / "log").read_text()


@long
def test_the_others_end_without_a_node_that_is_not_started_again(tmp_path: Path) -> None:
    with run_job(tmp_path, (*SUPERVISE, "--nproc", 4, "--restarts", 0), replicas=1):
        os.kill(read_steps(tmp_path, 1)[-1].process, signal.SIGKILL)
    check_results(tmp_path, [2, 3])
    assert (tmp_path / "log").read_text().count("the others continued") == 1
