"""`decentral new` writes files that run as they are, and never over others."""

from pathlib import Path

import pytest

from decentral.cli.new import COMMANDS
from tests.cli.commands import finished
from tests.cli.conftest import Command


def test_it_tells_what_it_wrote_and_what_to_type_next(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "of mine").mkdir()
    result = decentral("new", "of mine")
    assert (result.code, result.err) == (0, "")
    files = ["experiment.yaml", "my_graph.py", "my_loop.py", "my_method.py"]
    assert result.out.splitlines() == [
        f"wrote {', '.join(files)} in of mine; next:",
        "  cd 'of mine'",
        *(f"  {command}" for command in COMMANDS),
    ]
    assert sorted(path.name for path in (tmp_path / "of mine").iterdir()) == files


def test_it_writes_over_nothing(decentral: Command, small: Path) -> None:
    assert decentral("new", ".").line == ". is not empty; name a new folder"
    result = decentral("new", "small.yaml")
    assert (result.code, result.line) == (2, "small.yaml: cannot be written (File exists); name another folder")
    assert list(small.parent.iterdir()) == [small]


def test_what_it_wrote_runs(decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/integrations/loop/test_api.py runs the loop."""
    assert decentral("new", "mine").code == 0
    monkeypatch.chdir(tmp_path / "mine")
    assert "ok. 5 nodes" in decentral("check", "experiment.yaml").out
    assert "recorded in runs/experiment-" in decentral("simulate", "experiment.yaml", "-s", "rounds=2").out


@pytest.mark.long
@pytest.mark.processes
def test_what_it_wrote_runs_on_processes(decentral: Command, tmp_path: Path) -> None:
    assert decentral("new", "mine").code == 0
    code, out, err = finished(tmp_path / "mine", "train", "experiment.yaml")
    assert code == 0, err
    assert "recorded in runs/experiment-" in out
