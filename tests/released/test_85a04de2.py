"""What release 85a04de2 (0.5.0) stored opens, and trains on."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.experiment.api.results import RunResult
from tests.cli.conftest import Command
from tests.released.stored_runs import (
    assert_opens_and_exports,
    assert_resumes_to_its_loss,
    resume,
)

RELEASED = Path(__file__).parent / "85a04de2"
RUNS = ["run-network", "run-streams", "run-trees"]


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("copy")
def test_a_run_resumes_from_its_last_checkpoint(name: str, decentral: Command) -> None:
    assert_resumes_to_its_loss(RELEASED, name, decentral, may_differ=True)


@pytest.mark.parametrize("name", RUNS)
def test_a_run_trains_on_from_its_first_checkpoint(name: str, copy: Path, decentral: Command) -> None:
    """The last checkpoint is that of the run's end, so only the first one shows that a state is whole.

    `streams.yaml` names no `outer_momentum`, but its run was trained with one, and ends far behind without it.
    """
    before = RunResult(RELEASED / name)
    shutil.rmtree(copy / name / "checkpoints" / "round-00000040")

    resume(name, decentral)

    after = RunResult(name)
    assert after.curves["round"].tolist() == before.curves["round"].tolist()
    assert after.curves["test_loss"][-1] == pytest.approx(before.curves["test_loss"][-1], rel=0.05)


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("copy")
def test_a_run_is_opened_and_exported(name: str, decentral: Command) -> None:
    assert_opens_and_exports(RELEASED, name, decentral)


@pytest.mark.processes
@pytest.mark.usefixtures("copy")
def test_the_ddp_script_resumes_with_its_hook() -> None:
    """It loads the `TreeState` that the release saved, and checks that the ranks keep equal weights."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "hook.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)

    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "ok"
