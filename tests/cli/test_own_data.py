"""How the data of a user's own function are read is told at `check` and at the start of a run, and recorded."""

from json import loads
from pathlib import Path

import pytest

from tests.cli.conftest import Command, Result

LOAD = """\
import numpy as np

rng = np.random.default_rng(0)
classes = np.arange(90) % 3
points = rng.normal(size=(90, 4)) + classes[:, None]

def load(kind="classes"):
    targets = {"classes": classes, "floats": classes * 1.0, "one-hot": np.eye(3)[classes], "real": points[:, 0]}[kind]
    return points[:60], targets[:60], points[60:], targets[60:]
"""
RUN = """\
nodes: 3
rounds: 4
batch_size: 8
target: 0.9
seeds: [0, 1]
data: {name: MODULE:load, kind: KIND}
model: linear
algorithm: dsgd
topology: ring
baselines: []
"""


@pytest.fixture
def own(decentral: Command, tmp_path: Path, request: pytest.FixtureRequest):  # type: ignore[no-untyped-def]
    """`own("check", "floats")`: a command on data of a kind; its module has a name of its own, since imports stay."""
    module = f"read_{abs(hash(request.node.name))}"
    (tmp_path / f"{module}.py").write_text(LOAD)

    def call(verb: str, kind: str, *arguments: str) -> Result:
        (tmp_path / "run.yaml").write_text(RUN.replace("MODULE", module).replace("KIND", kind))
        result = decentral(verb, "run.yaml", *arguments)
        return Result(result.code, result.out, result.err.replace(module, "mine"))

    return call


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("classes", "targets of mine:load are read as 3 classes (target: 0.9 is an accuracy)"),
        ("one-hot", "targets of mine:load are read as 3 classes, from one-hot rows (target: 0.9 is an accuracy)"),
        ("real", "targets of mine:load are read as numbers to predict (target: 0.9 is a test loss, not an accuracy)"),
        (
            "floats",
            "warning: targets of mine:load are read as numbers to predict (target: 0.9 is a test loss, not an "
            "accuracy), but they are 3 whole numbers from 0 to 2, like class numbers: set targets: classes if they "
            "are, else targets: numbers",
        ),
    ],
)
def test_check_says_how_targets_were_read(own, kind: str, line: str) -> None:  # type: ignore[no-untyped-def]
    """If one-hot labels are read as numbers to predict, a target of 0.95 is a test loss, which is soon reached."""
    result = own("check", kind)
    assert (result.code, result.line) == (0, line)


@pytest.mark.parametrize(("targets", "read"), [("classes", "3 classes"), ("numbers", "numbers to predict")])
def test_what_the_file_says_is_not_repeated(own, targets: str, read: str) -> None:  # type: ignore[no-untyped-def]
    result = own("check", "floats", "-s", f"targets={targets}", "--json")
    assert (result.err, result.json["targets"]) == ("", read)


@pytest.mark.usefixtures("blank_curves")
def test_runs_say_it_once_and_record_it(own, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    said = "decentral: targets of mine:load are read as 3 classes, from one-hot rows (target: 0.9 is an accuracy)\n"
    result = own("speedup", "one-hot", "--simulated", "--out", "all")
    assert result.err.startswith(said)
    assert result.err.count("targets of") == 1
    assert "test accuracy" in result.out
    result = own("simulate", "one-hot", "--out", "one")
    assert "decentral: this command runs one method at seed 0; `decentral speedup` runs seeds 1 too\n" in result.err
    assert result.err.count(said) == 1
    data = loads((tmp_path / "one" / "data.json").read_text())
    assert (data["targets"], len(data["classes"])) == ("3 classes, from one-hot rows", 3)
