"""The tree all-reduce on ranks that have a GPU each. `tree_cases.py` has the scripts and their assertions."""

import json
from pathlib import Path

import pytest
import torch
import yaml
from torch.distributed.fsdp import FSDPModule

import decentral
from tests.accelerator.experiment_runs import build_experiment, read_models
from tests.accelerator.jobs import count_ranks, run_job
from tests.accelerator.stand_in.records import IS_ON_STAND_IN, read_records

pytestmark = pytest.mark.timeout(600)
CASES = "-m tests.accelerator.tree_cases"


@pytest.mark.gpu
@pytest.mark.parametrize(
    "case",
    ["hook_after_torch", "hook_after_decentral", "hook_with_auto", "hook_below_one_bit", "wrap_ranks", "wrap_nodes"],
)
def test_ranks_get_the_same_mean_in_one_communicator_without_waiting(case: str, tmp_path: Path) -> None:
    run_job(f"{CASES} {case}", count_ranks(4) // 2 * 2, tmp_path)


@pytest.mark.gpu
def test_the_shards_of_a_node_join_the_same_collectives(tmp_path: Path) -> None:
    run_job(f"{CASES} wrap_shards", count_ranks(4) // 2 * 2, tmp_path)


@pytest.mark.gpu
@pytest.mark.skipif(not hasattr(FSDPModule, "set_custom_all_reduce"), reason="it needs torch 2.16")
def test_replicas_of_hsdp_get_the_same_mean_without_waiting(tmp_path: Path) -> None:
    run_job(f"{CASES} hook_under_hsdp", count_ranks(4) // 2 * 2, tmp_path)


@pytest.mark.stand_in
def test_launches_do_not_grow_with_the_equal_layers_of_a_bucket(tmp_path: Path) -> None:
    run_job(f"{CASES} count_launches_by_layers", 4, tmp_path)


@pytest.mark.gpu
def test_gradients_of_a_gpu_travel_over_gloo(tmp_path: Path) -> None:
    run_job(f"{CASES} hook_over_gloo", 2, tmp_path)


@pytest.mark.gpu
def test_no_two_streams_use_a_tensor_unordered(tmp_path: Path) -> None:
    run_job(f"{CASES} hook_under_sanitizer", 2, tmp_path)


@pytest.mark.gpu
def test_the_capture_of_a_cuda_graph_is_refused(tmp_path: Path) -> None:
    run_job(f"{CASES} hook_in_a_capture", 2, tmp_path)


@pytest.mark.gpu
def test_lightning_trains_with_the_hook(tmp_path: Path) -> None:
    """Lightning registers a communication hook only on CUDA."""
    pytest.importorskip("lightning")
    run_job(f"{CASES} train_by_lightning", 2, tmp_path)


@pytest.mark.gpu
def test_an_experiment_has_the_models_of_the_simulator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the stand-in, the ranks run the kernels in Triton's interpreter, and the simulator runs the reference."""
    nodes = count_ranks(3)
    experiment = build_experiment({"name": "tree-allreduce", "bits": 2}, nodes) | {"rounds": 3, "model": "linear"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(experiment))
    with monkeypatch.context() as patch:
        if IS_ON_STAND_IN:
            patch.setenv("TRITON_INTERPRET", "1")
        output = run_job("-m decentral train run.yaml --out real", nodes, tmp_path)
    assert "Triton" not in output
    assert not IS_ON_STAND_IN or read_records("use")
    real = read_models(decentral.RunResult(tmp_path / "real"), nodes)
    simulated = read_models(decentral.simulate(experiment, out=tmp_path / "simulated"), nodes)
    assert (real == real[0]).all()
    torch.testing.assert_close(real, simulated, rtol=0, atol=0 if IS_ON_STAND_IN else 1e-2)


@pytest.mark.stand_in
def test_launches_below_one_bit_do_not_grow_with_the_equal_layers_of_a_bucket(tmp_path: Path) -> None:
    run_job(f"{CASES} launches_below_one_bit", 2, tmp_path)


@pytest.mark.stand_in
def test_eight_nodes_take_eleven_launches_a_bucket_and_no_more_memory_in_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7")
    output = run_job("-m tests.accelerator.tree_costs --bits 4", 8, tmp_path)
    costs = json.loads(next(line for line in output.splitlines() if line.startswith("{")))["4"]
    assert 0 < costs["launches_a_bucket"] <= 11 + 2 / 6  # a step has six buckets, and two launches for its count
    assert costs["waits"] == 0
    assert 0 < costs["bytes_a_parameter"]["first"] <= costs["bytes_a_parameter"]["later"] < 0.01
