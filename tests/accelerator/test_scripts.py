"""Users' scripts on a machine with GPUs: `make test-gpu`. `script_cases.py` has the scripts and their assertions."""

import json
import re
from pathlib import Path

import pytest

from tests.accelerator import script_cases
from tests.accelerator.jobs import count_ranks, run_job
from tests.accelerator.stand_in.records import IS_ON_STAND_IN, read_records
from tests.docs.shell import BLOCK
from tests.integrations.trainers.ranks import ROOT

CASES = f"-m {script_cases.__name__}"


@pytest.mark.gpu
@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_the_readme_trains_with_four_ranks_and_one_gpu(
    launcher: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From torch 2.15 on, `init` connected all ranks by NCCL, which refuses two ranks on one GPU."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    blocks = [text for _, _, text, _ in BLOCK.findall((ROOT / "README.md").read_text())]
    (tmp_path / "train.py").write_text(next(text for text in blocks if text.startswith("# train.py")))
    output = run_job("train.py", 4, tmp_path, launcher)
    (loss,) = re.findall(r"loss (\d\.\d{4})", output)
    assert float(loss) < 0.01
    assert not (IS_ON_STAND_IN and read_records("context"))


@pytest.mark.gpu
def test_further_groups_of_a_script_on_the_cpu_need_no_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    run_job(f"{CASES} stay_on_the_cpu", 2, tmp_path)


@pytest.mark.gpu
def test_a_scripts_own_operations_take_its_gpu(tmp_path: Path) -> None:
    run_job(f"{CASES} call_torch_distributed", count_ranks(3), tmp_path)


@pytest.mark.gpu
@pytest.mark.parametrize("launcher", ["torchrun", "supervise"])
def test_a_script_that_is_too_late_for_the_launch_order_is_refused(launcher: str, tmp_path: Path) -> None:
    output = run_job(f"{CASES} gossip_after_nccl", 2, tmp_path, launcher)
    assert ("refused: found that the script used NCCL before" in output) == (launcher == "torchrun")


@pytest.mark.gpu
def test_a_script_averages_with_its_neighbor(tmp_path: Path) -> None:
    """A model of bfloat16 must also train where Triton cannot compile, as on the stand-in."""
    output = run_job(f"{CASES} gossip stream_beside_a_graph", 2, tmp_path)
    assert ("Triton's kernels cannot run" in output) == IS_ON_STAND_IN


@pytest.mark.gpu
def test_scheduled_streams_have_the_same_bits_on_any_devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node on the CPU and one on a GPU must wait for the merge's sums in the same group."""
    if IS_ON_STAND_IN:
        monkeypatch.setenv("TRITON_INTERPRET", "1")
    assert "Triton's kernels cannot run" not in run_job(f"{CASES} stream_on_a_schedule", 2, tmp_path)


@pytest.mark.stand_in
def test_every_method_trains_with_the_gpu_as_the_default_device(tmp_path: Path) -> None:
    """A buffer for main memory that names no device would be made on the GPU."""
    run_job(f"{CASES} train_by_every_method", 3, tmp_path)


@pytest.mark.stand_in
def test_streams_wait_for_the_gpu_as_often_as_the_manual_says(tmp_path: Path) -> None:
    run_job(f"{CASES} count_waits_of_streams", 2, tmp_path)


@pytest.mark.gpu
def test_a_node_that_returns_gets_new_page_locks(tmp_path: Path) -> None:
    """If its old frames were unmapped while locked, new ones at their addresses would be read from the old pages."""
    run_job(f"{CASES} die_and_return", 2, tmp_path, "supervise")
    assert (tmp_path / "last-step").is_symlink()
    assert not IS_ON_STAND_IN or read_records("unlock")


@pytest.mark.stand_in
def test_streams_keep_their_state_and_checkpoints_off_the_gpu(tmp_path: Path) -> None:
    """For comparison, DDP has 10 and 20 bytes a parameter there."""
    output = run_job("-m tests.accelerator.device_memory", 2, tmp_path)
    peaks = json.loads(next(line for line in output.splitlines() if line.startswith("{")))
    assert 12 < peaks["bfloat16"] <= 13
    assert 16 < peaks["float32"] < 18
