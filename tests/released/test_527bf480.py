"""What release 527bf480 (0.3.0) stored opens, and trains on."""

import sys
from pathlib import Path

import pytest
import torch
import yaml

from decentral.experiment.api.results import RunResult
from decentral.topology.auto.plan import Plan
from tests.cli.conftest import Command
from tests.integrations.loop.launchers import SUPERVISE, run
from tests.released.evaluations import last_evaluation

RELEASED = Path(__file__).parent / "527bf480"
RUNS = ["run-overlapped", "run-powersgd", "run-ranks", "run-streaming"]


def assert_trained_on(folder: Path) -> None:
    """Assert that a run has gone on from its only checkpoint, that of round 20, to the models of the release."""
    before = RunResult(RELEASED / folder.name)
    after = RunResult(folder)
    assert (folder / "checkpoints" / "round-00000040" / "manifest.json").is_file()
    assert after.curves["test_loss"][:3].tolist() == before.curves["test_loss"][:3].tolist()
    if "streaming" not in folder.name:  # free-running streams depend on defaults that may improve
        torch.testing.assert_close(after.model(1).state_dict(), before.model(1).state_dict(), rtol=0, atol=5e-3)


@pytest.mark.parametrize("name", ["run-overlapped", "run-powersgd", "run-streaming"])
@pytest.mark.usefixtures("copy")
def test_a_run_resumes_from_its_last_checkpoint(name: str, decentral: Command) -> None:
    done = decentral("simulate", f"{name.removeprefix('run-')}.yaml", "--resume", name)

    assert done.code == 0, done.err
    before, after = last_evaluation(RELEASED / name), last_evaluation(Path(name))
    if "streaming" in name:  # streams depend on defaults that may improve
        assert after["test_loss"] < 1.05 * before["test_loss"]
    else:
        assert after["test_loss"] == pytest.approx(before["test_loss"], abs=1e-3)
    assert_trained_on(Path(name))


@pytest.mark.processes
def test_a_run_on_nodes_of_two_ranks_trains_on(copy: Path, decentral: Command) -> None:
    done = decentral("train", "ranks.yml", "--resume", "run-ranks")

    assert done.code == 0, done.err
    assert_trained_on(copy / "run-ranks")


@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_opened_and_exported(name: str, copy: Path, decentral: Command) -> None:
    result = RunResult(name)
    assert result.curves["accuracy"][-1] == last_evaluation(RELEASED / name)["accuracy"]
    assert result.model("average").state_dict().keys() == result.model(0).state_dict().keys()
    done = decentral("export", name)
    assert done.code == 0, done.err


@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_is_reported(copy: Path, decentral: Command) -> None:
    assert decentral("report", "run-streaming").code == 0
    assert (copy / "run-streaming" / "report.html").is_file()


def test_a_plan_is_read_whole() -> None:
    file = RELEASED / "run-streaming" / "plan.yaml"
    assert Plan.read(file).model_dump(mode="json", exclude_unset=True) == yaml.safe_load(file.read_text())


@pytest.mark.processes
def test_the_training_loop_resumes_under_the_supervisor(copy: Path) -> None:
    """Two nodes of two ranks load the shares that the release saved, and train on."""
    code, log = run(copy, sys.executable, *SUPERVISE, "--nproc", 4, "loop.py")

    assert code == 0, log
    assert log.splitlines().count("ok") == 1
