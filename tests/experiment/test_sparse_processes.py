"""Sparsity on four real processes, and on the second device; these processes run this file as their program."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import PrefixStore

from decentral.config import Transport
from decentral.config.loading import load_experiment
from decentral.experiment.compare import Recording
from decentral.experiment.main_method import run_main_method
from decentral.experiment.resume import ResumePoint
from decentral.launch.detection import detect_launcher
from decentral.launch.world import World
from tests.accelerator import device
from tests.experiment.test_resume import Place, metrics, models, silent
from tests.experiment.test_sparse_runs import SECTIONS, assert_deployed, export
from tests.wrapping.test_sparsity import check_wrapped_loop

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

CASES: dict[str, dict[str, Any]] = {
    **{kind: {} for kind in SECTIONS},
    **{f"{kind}-ddp": {"algorithm": "ddp", "checkpoint": {}} for kind in ("dpf", "core", "trp")},
    "mask-surviving": {"transport": {"survive": True, "patience_s": 60}},
}


def run_program(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", *arguments], capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-6000:]


def train_on_rank(folder: Path) -> None:
    launched = detect_launcher()
    assert launched is not None
    world = World.join(launched, Transport(), 4, 0)
    for name in CASES:
        experiment, run = load_experiment(folder / name / "experiment.yaml").experiment, folder / name / "ranks"
        stages = [(10, None), (14, ResumePoint(run, "round-10"))] if name in SECTIONS else [(14, None)]
        for rounds, origin in stages:
            own = replace(world, store=PrefixStore(f"{name}/{rounds}", world.store), transport=experiment.transport)
            stage = experiment.model_copy(update={"rounds": rounds})
            run_main_method(own, Recording(run, stage, "", silent, writes=world.rank == 0), origin)
            own.broadcast_text("recorded", "yes")


def test_processes_that_stop_and_resume_have_the_models_of_the_simulator(tmp_path: Path) -> None:
    for name, settings in CASES.items():
        (tmp_path / name / "ranks").mkdir(parents=True)
        place = Place(tmp_path / name, nodes=4, sparsity=SECTIONS[name.partition("-")[0]])
        place.simulate("simulated", algorithm="allreduce" if "ddp" in name else "dsgd")
        place.experiment(**settings)
    run_program("torch.distributed.run", "--standalone", "--nproc-per-node=4", "-m", __name__, "ranks", tmp_path)
    for name in CASES:
        real, simulated = tmp_path / name / "ranks", tmp_path / name / "simulated"
        for which in ("average", *(f"node={node}" for node in range(4))):
            assert_deployed(export(real, which), name.partition("-")[0])
            tolerance = 1e-5 if "ddp" in name or which == "average" else 0
            torch.testing.assert_close(export(real, which), export(simulated, which), rtol=0, atol=tolerance)
        if name in SECTIONS:
            assert metrics(real)[-1]["bytes_sent"] == metrics(simulated)[-1]["bytes_sent"]


def train_on_device(folder: Path) -> None:
    device.register()
    for kind, section in SECTIONS.items():
        place = Place(folder, sparsity=section, model={"name": "mlp", "hidden": [9]}, device=device.NAME)
        place.simulate(kind, rounds=10)
        assert models(place.simulate(kind, resume="")) == models(place.simulate(f"{kind}-cpu", device="cpu")), kind
        check_wrapped_loop(folder, kind, "dsgd", device.NAME)


@pytest.mark.skipif(not device.can_build(), reason="needs a C++ compiler and ninja")
def test_an_accelerator_has_the_models_of_the_cpu(tmp_path: Path) -> None:
    run_program(__name__, "device", tmp_path)


if __name__ == "__main__":
    torch.set_num_threads(1)
    {"ranks": train_on_rank, "device": train_on_device}[sys.argv[1]](Path(sys.argv[2]))
