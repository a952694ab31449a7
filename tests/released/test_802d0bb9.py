"""What release 802d0bb9 (0.4.0) stored opens, and trains on."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from decentral.experiment.api.results import RunResult
from decentral.experiment.api.sweeps import SweepResult
from tests.cli.conftest import Command
from tests.released.stored_runs import (
    assert_is_reported,
    assert_opens_and_exports,
    assert_plan_is_read_whole,
    assert_resumes_to_its_loss,
    resume,
)

RELEASED = Path(__file__).parent / "802d0bb9"
RUNS = ["run-auto", "run-overlap", "run-passes"]


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("copy")
def test_a_run_resumes_from_its_last_checkpoint(name: str, decentral: Command) -> None:
    assert_resumes_to_its_loss(RELEASED, name, decentral, may_differ=name != "run-overlap")


@pytest.mark.parametrize("name", RUNS)
def test_a_run_trains_on_from_its_first_checkpoint(name: str, copy: Path, decentral: Command) -> None:
    """The last checkpoint is that of the run's end, so only the first one shows that a schedule's state is whole."""
    before = RunResult(RELEASED / name)
    shutil.rmtree(copy / name / "checkpoints" / "round-00000040")

    resume(name, decentral)

    assert (copy / name / "checkpoints" / "round-00000040" / "manifest.json").is_file()
    after = RunResult(name)
    assert after.curves["round"][-1] == 40
    assert after.curves["test_loss"][:3].tolist() == before.curves["test_loss"][:3].tolist()
    if name == "run-overlap":
        torch.testing.assert_close(after.model(1).state_dict(), before.model(1).state_dict(), rtol=0, atol=1e-4)
    else:  # streams depend on defaults that may improve
        assert after.curves["test_loss"][-1] < 1.05 * before.curves["test_loss"][-1]


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("copy")
def test_a_run_is_opened_and_exported(name: str, decentral: Command) -> None:
    assert_opens_and_exports(RELEASED, name, decentral)


@pytest.mark.parametrize("name", ["run-auto", "run-graphs"])
@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_or_a_sweep_is_reported(name: str, copy: Path, decentral: Command) -> None:
    assert_is_reported(name, decentral)


def test_a_plan_is_read_whole() -> None:
    assert_plan_is_read_whole(RELEASED / "run-auto" / "plan.yaml")


@pytest.mark.parametrize(
    "lacks_cell", [False, pytest.param(True, marks=[pytest.mark.long, pytest.mark.processes])], ids=["whole", "half"]
)
def test_a_sweep_resumes_and_keeps_its_finished_cells(lacks_cell: bool, copy: Path, decentral: Command) -> None:
    cells = Path("run-graphs", "cells")
    finished = cells / "topology=ring-4cc699" / "comparison.json"
    if lacks_cell:
        shutil.rmtree(copy / cells / "topology=star-3860d1")

    done = decentral("sweep", "graphs.yml", "--simulated", "--resume", "run-graphs")

    assert done.code == 0, done.err
    assert (copy / finished).read_bytes() == (RELEASED / finished).read_bytes()
    assert {*(copy / cells).iterdir()} == {copy / cells / cell.name for cell in (RELEASED / cells).iterdir()}
    assert len(SweepResult("run-graphs").to_pandas()) == 4


@pytest.mark.processes
@pytest.mark.usefixtures("copy")
def test_the_training_loop_resumes_within_its_epoch() -> None:
    """It loads the states of the schedule and of the sampler that the release saved, and sees the other samples."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "loop.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)

    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "ok"
