"""What was written by and for release 3aac47a (0.1.0) works with today's code, unchanged."""

import json
import re
import runpy
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.algorithms.algorithm import Algorithm, State, buffer
from decentral.api.results import RunResult
from decentral.peer import Peer
from tests.cli.conftest import Command
from tests.released.evaluations import last_evaluation

RELEASED = Path(__file__).parent / "3aac47a"
GLOO_GREETING = re.compile(r"(\[Gloo\] Rank|is connected to|peer ranks\.|Expected number of [a-z ]+:|[\d ])*")
"""A line of what gloo prints in torch 2.8, where the ranks write its pieces into each other."""


@pytest.mark.parametrize("name", ["run-dsgd", "run-qg-dsgdm", "run-choco", "run-sa-srrw"])
def test_a_run_is_resumed_from_its_checkpoint(name: str, decentral: Command, tmp_path: Path) -> None:
    """A checkpoint names the classes of a method's state by the modules that they were in."""
    run = tmp_path / name
    shutil.copytree(RELEASED / name, run)
    config = json.loads((run / "config.json").read_text())
    del config["label"], config["seed"]  # not keys of an experiment
    (tmp_path / "experiment.yaml").write_text(json.dumps(config))
    before = last_evaluation(run)

    done = decentral("simulate", "experiment.yaml", "--resume", name)

    assert done.code == 0, done.err
    after = last_evaluation(run)
    assert after["round"] == before["round"] == 40
    assert after["bytes_sent"] == before["bytes_sent"]
    assert [after["loss"], after["test_loss"]] == pytest.approx([before["loss"], before["test_loss"]], rel=1e-3)
    assert (run / "checkpoints" / "round-00000040" / "manifest.json").is_file()


def test_a_run_is_exported_and_reported(decentral: Command, tmp_path: Path) -> None:
    shutil.copytree(RELEASED / "run-dsgd", tmp_path / "run")
    assert decentral("export", "run").code == 0
    assert decentral("report", "run").code == 0
    assert (tmp_path / "run" / "report.html").is_file()


def test_a_run_is_opened_in_python() -> None:
    run = RunResult(RELEASED / "run-dsgd")
    assert run.curves["accuracy"][-1] == last_evaluation(run.folder)["accuracy"]
    assert run.model("average").state_dict().keys() == run.model(0).state_dict().keys()
    assert run.graph is not None
    assert run.graph.topology.nodes == 4


def assert_trained(told: str, ranks: int) -> None:
    *earlier, last = told.splitlines()
    assert all(map(GLOO_GREETING.fullmatch, earlier)), told
    assert not earlier or "[Gloo]" in told, told
    size, *losses = last.split()
    assert int(size) == ranks
    assert [float(loss) for loss in losses] == pytest.approx([1.7295] * 3, abs=0.01)


def test_the_training_loop_runs(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(RELEASED / "uses_api.py"), run_name="__main__")
    assert_trained(capsys.readouterr().out, ranks=1)


@pytest.mark.processes
@pytest.mark.unforked
def test_the_training_loop_runs_under_torchrun() -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", str(RELEASED / "uses_api.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr
    assert_trained(done.stdout, ranks=2)


@dataclass(frozen=True, kw_only=True)
class Noted(Algorithm):
    """Overrides the hooks of that release, and calls those of its base class."""

    mixing = "symmetric"
    owns_step = True
    called: list[str] = field(default_factory=list)

    @property
    def starts_alike(self) -> bool:
        return not super().starts_alike

    @property
    def bears_gossip(self) -> bool:
        return not super().bears_gossip

    def suited(self, graph: Any) -> tuple[Any, str]:
        return super().suited(graph)[0], "as it is"

    def on(self, graph: Any) -> "Noted":
        self.called.append("on")
        return super().on(graph)

    def share(self, state: Any, peer: Peer) -> tuple[Tensor, float]:
        assert super().share(state, peer) is None
        return state.x, 2.0

    def notes(self, state: Any) -> dict[str, float]:
        return {**super().notes(state), "norm": 1.0}

    def go_on(self, state: Any, peer: Peer) -> None:
        super().go_on(state, peer)
        self.called.append("go_on")

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        await peer.mix_(state.x.add_(gradient, alpha=-state.local.lr))
        return loss


class Extended(Noted):
    """Overrides some of them once more."""

    survives = True

    def notes(self, state: Any) -> dict[str, float]:
        return {**super().notes(state), "more": 2.0}


def test_hooks_are_overridden_and_called_by_the_names_of_the_release() -> None:
    method: Any = Extended(local=None)  # type: ignore[arg-type]
    state: Any = State(x=torch.ones(2), local=None)  # type: ignore[arg-type]
    peer: Any = None
    assert (method.mixing, method.owns_step, method.survives, method.free_running) == ("symmetric", True, True, False)
    assert method.starts_alike
    assert method.bears_gossip
    assert method.suited("graph") == ("graph", "as it is")
    assert method.on("graph") is method
    assert method.share(state, peer)[1] == 2
    assert method.notes(state) == {"norm": 1, "more": 2}
    method.go_on(state, peer)
    assert method.called == ["on", "go_on"]
    assert buffer(state.x).tolist() == [0, 0]


OWN_METHOD = """
from dataclasses import dataclass
from decentral.algorithms.algorithm import Algorithm
from decentral.errors import ConfigError

@dataclass(frozen=True, kw_only=True)
class Own(Algorithm):
    def suited(self, graph):
        raise ConfigError("refused by a hook of the release")

    async def step(self, state, peer):
        return state.x.sum()
"""


def test_the_engine_calls_hooks_that_have_the_names_of_the_release(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "own_of_release.py").write_text(OWN_METHOD)
    shutil.copy(RELEASED / "exp.yaml", tmp_path)
    done = decentral("check", "exp.yaml", "-s", "algorithm=own_of_release:Own")
    assert done.code == 2
    assert "refused by a hook of the release" in done.err


def test_data_and_losses_are_imported_from_where_they_were() -> None:
    from decentral.training.data import Data
    from decentral.training.muon import Muon

    assert Data.__name__ == "Data"
    assert issubclass(Muon, torch.optim.Optimizer)
