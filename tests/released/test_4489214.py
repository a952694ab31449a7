"""What was written by and for release 4489214 works with today's code, unchanged."""

import runpy
import shutil
from pathlib import Path

import pytest

from decentral.api.results import RunResult
from tests.cli.conftest import Command
from tests.released.evaluations import last_evaluation
from tests.released.wrapped_states import RELEASED

RUNS = sorted(folder.name for folder in RELEASED.glob("run-*"))


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the release's folder, as the working directory."""
    shutil.copytree(RELEASED, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.filterwarnings("default::UserWarning")  # the program prints them, as it does for its users
def test_the_program_runs(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It resumes all run folders and saved loops, and compares their ends with those of the release."""
    runpy.run_path("uses_api.py", run_name="__main__")

    assert capsys.readouterr().out.splitlines()[-1] == "ok"
    for name in RUNS:
        before, after = last_evaluation(RELEASED / name), last_evaluation(copy / name)
        assert (copy / name / "checkpoints" / "round-00000040" / "manifest.json").is_file()
        assert (after["round"], after["bytes_sent"]) == (before["round"], before["bytes_sent"])


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.long_except("run-gasloc", "run-numbered", "run-sa-srrw", "run-table")
def test_a_run_is_opened_and_exported(name: str, copy: Path, decentral: Command) -> None:
    run = RunResult(name)
    assert run.curves["accuracy"][-1] == last_evaluation(RELEASED / name)["accuracy"]
    assert run.model("average").state_dict().keys() == run.model(0).state_dict().keys()
    done = decentral("export", name)
    assert done.code == 0, done.err


@pytest.mark.usefixtures("blank_curves")  # those of the oldest release are drawn
def test_a_run_is_reported(copy: Path, decentral: Command) -> None:
    assert decentral("report", "run-table").code == 0
    assert (copy / "run-table" / "report.html").is_file()
