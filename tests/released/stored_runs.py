"""What the tests of every release do with its stored runs. `released` is the release's folder."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from decentral.experiment.api.results import RunResult
from decentral.topology.auto.plan import Plan
from tests.cli.conftest import Command


def last_evaluation(run: Path) -> dict[str, Any]:
    return json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])


def resume(name: str, decentral: Command) -> None:
    """Resume the copy of the run `run-NAME` with its file `NAME.yaml`."""
    done = decentral("simulate", f"{name.removeprefix('run-')}.yaml", "--resume", name)
    assert done.code == 0, done.err


def assert_resumes_to_its_loss(released: Path, name: str, decentral: Command, *, may_differ: bool) -> None:
    """`may_differ` for runs that depend on defaults that may improve, or on how a quantizer rounds."""
    resume(name, decentral)
    before, after = last_evaluation(released / name), last_evaluation(Path(name))
    if may_differ:
        assert after["test_loss"] < 1.05 * before["test_loss"]
    else:
        assert after["test_loss"] == pytest.approx(before["test_loss"], abs=1e-3)


def assert_opens_and_exports(released: Path, name: str, decentral: Command, score: str = "accuracy") -> None:
    result = RunResult(name)
    assert result.curves[score][-1] == last_evaluation(released / name)[score]
    assert result.model("average").state_dict().keys() == result.model(0).state_dict().keys()
    done = decentral("export", name)
    assert done.code == 0, done.err


def assert_is_reported(name: str, decentral: Command) -> None:
    done = decentral("report", name)
    assert done.code == 0, done.err
    assert Path(name, "report.html").is_file()


def assert_plan_is_read_whole(file: Path) -> None:
    assert Plan.read(file).model_dump(mode="json", exclude_unset=True) == yaml.safe_load(file.read_text())
