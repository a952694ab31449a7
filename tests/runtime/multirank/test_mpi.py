"""Nodes of two ranks under mpirun, whose counterparts are linked by MPI."""

from pathlib import Path

import pytest
import torch
import yaml

import decentral
from tests.algorithms.laws.methods import build_settings
from tests.integrations.trainers.ranks import ROOT
from tests.runtime.multirank.experiment_cases import TWO_BY_TWO, read_models
from tests.runtime.multirank.job import NODES, RANKS
from tests.support.mpirun import mpirun

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
EXPERIMENT = build_settings("dsgd", nodes=NODES, ranks_per_node=RANKS, rounds=3)


def test_wrapped_loops_and_an_experiment_have_the_models_of_one_process(tmp_path: Path) -> None:
    job = mpirun(NODES * RANKS, ROOT, "-m", "tests.runtime.multirank.under_mpi")
    assert job.returncode == 0, job.stderr
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(EXPERIMENT | {"transport": "mpi"}))
    job = mpirun(NODES * RANKS, tmp_path, "-m", "decentral", "train", "e.yaml", "--out", "run")
    assert job.returncode == 0, job.stderr
    decentral.simulate(EXPERIMENT, out=tmp_path / "simulated")
    assert torch.allclose(read_models(tmp_path / "run"), read_models(tmp_path / "simulated"), rtol=0, atol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("name", ["dsgd", "streaming", "async-gradient-push"])
def test_an_experiment_learns_by_exchanges_messages_and_pushes(name: str, tmp_path: Path) -> None:
    settings = build_settings(name, **TWO_BY_TWO)
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(settings | {"transport": "mpi"}))
    job = mpirun(NODES * RANKS, tmp_path, "-m", "decentral", "train", "e.yaml", "--out", "run")
    assert job.returncode == 0, job.stderr
    assert "linked to node 1 (MPI)" in job.stderr + job.stdout
    first, *_, last = decentral.RunResult(tmp_path / "run").curves["test_loss"]
    assert last < first
