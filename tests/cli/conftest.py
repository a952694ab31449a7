"""The command line in this process: what it printed where, and its exit code."""

import sys
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from json import loads
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from decentral.cli import main
from decentral.runtime.planning.method_loading import EQUAL_WEIGHTING_NOTICE
from decentral.topology import gallery
from tests.experiment.report.conftest import blank_curves as blank_curves
from tests.support.own_modules import forget_modules_of

SMALL = """\
nodes: 4
rounds: 12
batch_size: 16
evaluate_every: 4
target: 0.5
data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [16]}
optimizer: {lr: 0.2, momentum: 0.9}
algorithm: dsgd
topology: ring
transport: {timeout_s: 30}
"""


@dataclass(frozen=True)
class Result:
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return loads(self.out)

    @property
    def complaints(self) -> str:
        """stderr, but for the notice that comes with every uneven split of the samples."""
        return self.err.replace(f"decentral: {EQUAL_WEIGHTING_NOTICE}\n", "")

    @property
    def line(self) -> str:
        """The one line of a fault."""
        assert self.complaints.count("\n") == 1, self.err
        return self.complaints.removeprefix("decentral: ").rstrip("\n")


Command = Callable[..., Result]

PARSER = get_command(main.app)
"""What typer would build anew for every call, which takes longer than most commands."""


@pytest.fixture
def decentral(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Command]:
    """`decentral("check", "a.yaml")` in an empty folder of its own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(main, "app", PARSER)

    def call(*arguments: str) -> Result:
        monkeypatch.setattr(sys, "argv", ["decentral", *arguments])
        with warnings.catch_warnings():
            warnings.simplefilter("default", UserWarning)  # the command prints them, so they are part of the result
            warnings.simplefilter("default", RuntimeWarning)
            with pytest.raises(SystemExit) as ended:
                main.run()
        captured = capsys.readouterr()
        return Result(int(ended.value.code or 0), captured.out, captured.err)

    with forget_modules_of(tmp_path):
        yield call


@pytest.fixture
def small(tmp_path: Path) -> Path:
    """An experiment of seconds."""
    file = tmp_path / "small.yaml"
    file.write_text(SMALL)
    return file


@pytest.fixture
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    """A gallery of a few graphs, since to analyze all of them takes seconds."""
    monkeypatch.setattr(
        gallery, "list_names", lambda: ("complete", "davis", "directed_exponential", "ring", "star", "torus")
    )
