"""What release 527bf480 (0.3.0) stored opens, and trains on."""

import sys
from pathlib import Path

import pytest
import torch

from decentral.experiment.api.results import RunResult
from tests.cli.conftest import Command
from tests.integrations.loop.launchers import SUPERVISE, run
from tests.released.stored_runs import (
    assert_is_reported,
    assert_opens_and_exports,
    assert_plan_is_read_whole,
    assert_resumes_to_its_loss,
)

RELEASED = Path(__file__).parent / "527bf480"
RUNS = ["run-overlapped", "run-powersgd", "run-ranks", "run-streaming"]


def assert_trained_on(folder: Path) -> None:
    """Assert that a run has gone on from its only checkpoint, that of round 20, to the models of the release."""
    before = RunResult(RELEASED / folder.name)
    after = RunResult(folder)
    assert (folder / "checkpoints" / "round-00000040" / "manifest.json").is_file()
    assert after.curves["test_loss"][:3].tolist() == before.curves["test_loss"][:3].tolist()
    if "streaming" not in folder.name:  # asynchronous streams depend on defaults that may improve
        torch.testing.assert_close(after.model(1).state_dict(), before.model(1).state_dict(), rtol=0, atol=5e-3)


@pytest.mark.parametrize("name", ["run-overlapped", "run-powersgd", "run-streaming"])
@pytest.mark.usefixtures("copy")
def test_a_run_resumes_from_its_last_checkpoint(name: str, decentral: Command) -> None:
    assert_resumes_to_its_loss(RELEASED, name, decentral, may_differ="streaming" in name)
    assert_trained_on(Path(name))


@pytest.mark.processes
def test_a_run_on_nodes_of_two_ranks_trains_on(copy: Path, decentral: Command) -> None:
    done = decentral("train", "ranks.yml", "--resume", "run-ranks")

    assert done.code == 0, done.err
    assert_trained_on(copy / "run-ranks")


@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_opened_and_exported(name: str, copy: Path, decentral: Command) -> None:
    assert_opens_and_exports(RELEASED, name, decentral)


@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_is_reported(copy: Path, decentral: Command) -> None:
    assert_is_reported("run-streaming", decentral)


def test_a_plan_is_read_whole() -> None:
    assert_plan_is_read_whole(RELEASED / "run-streaming" / "plan.yaml")


@pytest.mark.processes
def test_the_training_loop_resumes_under_the_supervisor(copy: Path) -> None:
    """Two nodes of two ranks load the shares that the release saved, and train on."""
    code, log = run(copy, sys.executable, *SUPERVISE, "--nproc", 4, "loop.py")

    assert code == 0, log
    assert log.splitlines().count("ok") == 1
