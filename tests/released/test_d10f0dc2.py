"""What release d10f0dc2 (0.2.0) stored opens, and trains on."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.experiment.api.results import RunResult
from tests.cli.conftest import Command
from tests.released.stored_runs import (
    assert_is_reported,
    assert_opens_and_exports,
    assert_plan_is_read_whole,
    assert_resumes_to_its_loss,
    resume,
)

RELEASED = Path(__file__).parent / "d10f0dc2"
RUNS = ["run-combined", "run-scheduled", "run-streaming", "run-streaming-diloco"]


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("copy")
def test_a_run_resumes_from_its_last_checkpoint(name: str, decentral: Command) -> None:
    assert_resumes_to_its_loss(RELEASED, name, decentral, may_differ="streaming" in name)


@pytest.mark.parametrize("name", RUNS)
def test_a_run_trains_on_from_its_first_checkpoint(name: str, copy: Path, decentral: Command) -> None:
    """The last checkpoint is that of the run's end, so only the first one shows that its state is whole."""
    before = RunResult(name).curves
    shutil.rmtree(copy / name / "checkpoints" / "round-00000040")

    resume(name, decentral)

    assert (copy / name / "checkpoints" / "round-00000040" / "manifest.json").is_file()
    after = RunResult(name).curves
    assert after["round"][-1] == 40
    assert after["test_loss"][:3].tolist() == before["test_loss"][:3].tolist()
    if "streaming" in name:  # asynchronous streams depend on defaults that may improve
        assert after["test_loss"][-1] < 1.05 * before["test_loss"][-1]
    else:
        assert after["test_loss"][-1] == pytest.approx(before["test_loss"][-1], rel=5e-3)
        assert after["bytes_sent"][:-1].tolist() == before["bytes_sent"][:-1].tolist()
        assert (after["bytes_sent"][-1] <= before["bytes_sent"][-1]).all()  # with the merge, which is cheaper today


@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_opened_and_exported(name: str, copy: Path, decentral: Command) -> None:
    assert_opens_and_exports(RELEASED, name, decentral)


@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_is_reported(copy: Path, decentral: Command) -> None:
    assert_is_reported("run-streaming", decentral)


@pytest.mark.parametrize("name", ["loop-plan.yml", "run-streaming/plan.yaml"])
def test_a_plan_is_read_whole(name: str) -> None:
    assert_plan_is_read_whole(RELEASED / name)


@pytest.mark.processes
def test_the_training_loop_resumes_under_torchrun(copy: Path) -> None:
    """It loads the states and the plan that the release saved, and trains on."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "loop.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)

    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "ok"
    assert (copy / "loop-plan.yml").read_bytes() == (RELEASED / "loop-plan.yml").read_bytes()
