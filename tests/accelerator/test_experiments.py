"""Experiments whose ranks have a GPU each, against the simulator: `make test-gpu`."""

from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import decentral
from tests.accelerator.experiment_runs import build_experiment, read_models
from tests.accelerator.jobs import count_ranks, run_job
from tests.accelerator.stand_in.records import IS_ON_STAND_IN, read_records
from tests.data.cifar_files import write_binary
from tests.experiment.checkpoint.runs import metrics
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [pytest.mark.gpu, IGNORE_NOTICES_OF_METHODS]

FAMILIES = {
    "gossip": "dsgd",
    "compression": {"name": "choco", "compression": "top-k", "consensus_step": 0.1},
    "momentum": "qg-dsgdm",
    "tokens": {"name": "sa-srrw", "decay": 0, "route": "seeded"},
    "asynchronous": "ad-psgd",
}
FURTHER_WAYS = {
    "overlap": {"name": "dsgd", "order": "adapt-while-communicate"},
    "side stream": {"name": "streaming", "outer_momentum": "auto", "schedule": {"delay": 2}},
    "collective": "allreduce",
    "torch's group": "ddp",
}
"""Methods whose numbers travel over NCCL in another way than those of `FAMILIES`."""


@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_trains_under_each_launcher(
    family: str, launcher: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = count_ranks(3)  # with three, a rank's number in a link differs from that of its GPU
    experiment = build_experiment(FAMILIES[family], nodes)
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(experiment))
    with monkeypatch.context() as patch:
        if IS_ON_STAND_IN and launcher == "torchrun":  # the other launcher's ranks do without Triton
            patch.setenv("TRITON_INTERPRET", "1")
        output = run_job("-m decentral train run.yaml --out real", nodes, tmp_path, launcher)
    assert launcher == "mpirun" or "Triton" not in output
    assert not IS_ON_STAND_IN or sorted(record.gpu for record in read_records("context")) == list(range(nodes))
    assert metrics(tmp_path / "real")[-1]["accuracy"] > 0.5
    if family == "asynchronous":
        return
    assert "(NCCL)" in output
    real = read_models(decentral.RunResult(tmp_path / "real"), nodes)
    simulated = read_models(decentral.simulate(experiment, out=tmp_path / "simulated"), nodes)
    torch.testing.assert_close(real, simulated, rtol=0, atol=0 if IS_ON_STAND_IN else 1e-4)


@pytest.mark.timeout(900)
def test_each_rank_has_one_communicator_for_its_links_and_sends_only_to_neighbors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On the stand-in, 16 nodes stream on a hypercube, with a delay."""
    nodes = 16 if IS_ON_STAND_IN else count_ranks(4) // 2 * 2
    if IS_ON_STAND_IN:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(nodes))))
    algorithm = {"name": "streaming", "outer_momentum": "auto", "schedule": {"pass_steps": 8, "delay": 2}}
    experiment = build_experiment(algorithm, nodes) | {"topology": "hypercube", "rounds": 12}
    transport = {"name": "nccl", "timeout_s": 600, "connect_timeout_s": 600}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(experiment | {"transport": transport}))
    assert "(NCCL)" in run_job("-m decentral train run.yaml --out real", nodes, tmp_path)
    real = read_models(decentral.RunResult(tmp_path / "real"), nodes)
    simulated = read_models(decentral.simulate(experiment, out=tmp_path / "simulated"), nodes)
    torch.testing.assert_close(real, simulated, rtol=0, atol=1e-4)
    if IS_ON_STAND_IN:
        assert sorted(record.gpu for record in read_records("link")) == list(range(nodes))
        edges = {(i, j) for i in range(nodes) for j in range(nodes) if (i ^ j).bit_count() == 1}
        assert {(record.gpu, record.subject) for record in read_records("send")} == edges


@pytest.mark.parametrize("way", FURTHER_WAYS)
def test_ranks_have_the_models_of_the_simulator(way: str, tmp_path: Path) -> None:
    experiment = build_experiment(FURTHER_WAYS[way], 2)
    real = decentral.train(experiment, transport="nccl", out=tmp_path / "real")
    if experiment["algorithm"] == "ddp":
        experiment["algorithm"] = "allreduce"
    with torch.device("cuda"):  # a default device must change nothing
        simulated = read_models(decentral.simulate(experiment, out=tmp_path / "simulated"), 2)
    torch.testing.assert_close(read_models(real, 2), simulated, rtol=0, atol=1e-4)


@pytest.mark.parametrize(
    "settings",
    [
        {"model": "linear", "optimizer": {"weight_decay": 0.1}, "diagnostics": ["objective"]},
        {"optimizer": {"name": "adamw", "lr": 0.01}, "max_grad_norm": 1.0},
        {"model": {"name": "resnet20", "norm": "batch"}, "augment": {}, "optimizer": {"momentum": 0.9}},
    ],
    ids=["linear", "adamw", "resnet20"],
)
def test_a_vectorized_simulation_has_the_losses_of_a_plain_one(settings: dict[str, Any], tmp_path: Path) -> None:
    experiment = build_experiment("dsgd", 4) | {"rounds": 3, "batch_size": 3, "dtype": "float64", "diagnostics": []}
    if "augment" in settings:  # one color for each node would be a depthwise convolution, which the stand-in lacks
        write_binary(tmp_path / "cifar")
        experiment["data"] = {"name": "cifar10", "root": tmp_path / "cifar"}
    plain, vectorized = (
        decentral.simulate(experiment | settings, vectorize=on, out=tmp_path / f"{on}") for on in (False, True)
    )
    assert vectorized.curves["test_loss"] == pytest.approx(plain.curves["test_loss"], rel=1e-6)
