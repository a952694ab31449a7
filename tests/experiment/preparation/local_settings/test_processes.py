"""Cases on four real processes and on an imitated GPU, against the simulator."""

import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.experiment.checkpoint.runs import metrics
from tests.experiment.notices import LONG_CURRICULUM, SCALED_RATE, TARGETS, ignore
from tests.experiment.preparation.local_settings.cases import CASES, FOR_DDP, ON_RANKS, OPTIMIZERS, build_place
from tests.experiment.preparation.local_settings.saved_models import load_models
from tests.experiment.preparation.local_settings.sparse_runs import SECTIONS, assert_deployed, export

pytestmark = [pytest.mark.long, pytest.mark.processes, ignore(LONG_CURRICULUM, SCALED_RATE, TARGETS)]


def run_program(name: str, folder: Path, ranks: int | None = None) -> Path:
    launcher = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"] if ranks else []
    command = [
        sys.executable,
        *launcher,
        "-m",
        "tests.experiment.preparation.local_settings.programs",
        name,
        str(folder),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-6000:]
    return folder


@pytest.fixture(scope="module")
def on_ranks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run_program("ranks", tmp_path_factory.mktemp("ranks"), 4)


@pytest.fixture(scope="module")
def on_device(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run_program("device", tmp_path_factory.mktemp("device"))


@pytest.fixture(scope="module")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that returns the simulated run of a case, which ranks and device are both compared with."""
    return cache(lambda case: build_place(tmp_path_factory.mktemp("simulated"), case).simulate(case, checkpoint={}))


def read_counts(run: Path) -> list[Any]:
    return [[row[key] for key in ("batch_sizes", "samples", "bytes_sent", "moved_units")] for row in metrics(run)]


def assert_close(one: Path, other: Path, case: str, tolerance: float) -> None:
    """Some optimizers step by signs, of which single ones depend on the order of sums."""
    differences = (load_models(one, 4) - load_models(other, 4)).abs()
    assert differences.median() < 1e-4 if case in OPTIMIZERS else differences.max() <= tolerance


@pytest.mark.parametrize("case", ON_RANKS)
def test_processes_that_stop_and_resume_equal_the_simulator(
    case: str, on_ranks: Path, simulate: Callable[[str], Path]
) -> None:
    real, simulated = on_ranks / case, simulate(case)
    assert torch.equal(load_models(real, 4), load_models(simulated, 4))
    assert read_counts(real) == read_counts(simulated)
    torch.testing.assert_close(export(real, "average"), export(simulated, "average"))
    if case.startswith("matched"):
        assert metrics(real)[-1]["moved_units"] > 0
    if "adaptive_batch" in CASES[case]:
        assert max(metrics(real)[-1]["batch_sizes"]) > 4
    if case in SECTIONS:
        for which in ("average", *(f"node={node}" for node in range(4))):
            assert_deployed(export(real, which), case)


@pytest.mark.parametrize("case", FOR_DDP)
def test_ddp_trains_as_all_reduce_does(case: str, on_ranks: Path, tmp_path: Path) -> None:
    ddp = on_ranks / f"{case}-ddp"
    reduced = build_place(tmp_path, case).simulate(case, algorithm="allreduce", checkpoint={}, diagnostics=[])
    assert len(load_models(ddp, 4).unique(dim=0)) == 1
    assert_close(ddp, reduced, case, 1e-5)
    assert read_counts(ddp) == read_counts(reduced)


def test_batches_of_asynchronous_processes_grow(on_ranks: Path) -> None:
    assert min(metrics(on_ranks / "asynchronous")[-1]["batch_sizes"]) > 4


@pytest.mark.stand_in
@pytest.mark.parametrize("case", CASES)
def test_a_gpu_resumes_and_gives_the_models_of_the_cpu(
    case: str, on_device: Path, simulate: Callable[[str], Path]
) -> None:
    assert torch.equal(load_models(on_device / case, 4), load_models(on_device / f"{case}-resumed", 4))
    tolerance = 1e-6 if "spectral" in str(CASES[case]) else 0  # its power method rounds otherwise there
    assert_close(on_device / case, simulate(case), case, tolerance)


def test_ranks_of_one_model_still_have_one_after_they_joined(tmp_path: Path) -> None:
    """A rank that has joined does not clip, so the whole state must be copied to it: Lookahead's inner one too."""
    run_program("join", tmp_path, 2)
    for case in OPTIMIZERS:
        assert (tmp_path / f"{case}-0").read_bytes() == (tmp_path / f"{case}-1").read_bytes(), case
