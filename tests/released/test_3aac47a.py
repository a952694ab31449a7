"""What release 3aac47a (0.1.0) stored opens, and trains on."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from decentral.config.registry import METHODS
from decentral.experiment.api.results import RunResult
from tests.cli.conftest import Command
from tests.released.stored_runs import (
    last_evaluation,
)

RELEASED = Path(__file__).parent / "3aac47a"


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
    if name != "run-sa-srrw":  # its tokens now need no messages about their positions
        assert after["bytes_sent"] == before["bytes_sent"]
    assert [after["loss"], after["test_loss"]] == pytest.approx([before["loss"], before["test_loss"]], rel=1e-3)
    assert (run / "checkpoints" / "round-00000040" / "manifest.json").is_file()


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
@pytest.mark.parametrize("optimizer", ["muon", "decentral.optim.muon.Muon"])
def test_a_run_that_names_moved_classes_opens_and_resumes(optimizer: str, decentral: Command, tmp_path: Path) -> None:
    """Its settings have `decentral.training.muon.Muon` and `decentral.algorithms.dsgd:DSGD`."""
    run = RunResult(shutil.copytree(RELEASED / "run-muon", tmp_path / "run"))
    assert run.model()(torch.zeros(1, 64)).shape == (1, 10)
    settings = {key: run.settings[key] for key in ("nodes", "rounds", "data", "model", "topology")}
    settings |= {"algorithm": METHODS["dsgd"], "optimizer": {"name": optimizer, "lr": 0.02}}
    (tmp_path / "experiment.yaml").write_text(json.dumps(settings))

    done = decentral("simulate", "experiment.yaml", "--resume", "run")

    assert done.code == 0, done.err
    assert last_evaluation(run.folder)["test_loss"] == pytest.approx(run.curves["test_loss"][-1], rel=1e-2)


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
