"""Data orders and schedule files on four real processes, and on a second device, give the simulator's models."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from decentral.cli.ranks import join_world
from decentral.experiment.preparation import prepare_main_method
from decentral.experiment.resume import ResumePoint, build_checkpoint_policy, restore_run_folder
from decentral.experiment.run import run_rank, simulate
from decentral.launch.detection import detect_launcher
from decentral.training.objective import flat_parameters
from tests.accelerator import device
from tests.experiment.test_data_order import ORDERS, PACED, build_task
from tests.experiment.test_resume import Place, models

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]


def build_place(folder: Path, **changes: Any) -> Place:
    folder.mkdir()
    (folder / "rates.txt").write_text("0.5\n1\n0\n")
    return Place(folder, nodes=4, batch_size=70, optimizer={"momentum": 0.5, "schedule": "rates.txt"}, **changes)


def run_as_rank(folder: Path) -> None:
    """Run each order from the start, and from the simulator's checkpoint; then DDP."""
    launcher = detect_launcher()
    assert launcher is not None
    place, node = build_place(folder / str(launcher.rank)), launcher.rank
    world = join_world(launcher, place.experiment(), 0)
    for number, order in enumerate(ORDERS):
        run, experiment = place.simulate(str(number), order=order), place.experiment(order=order)
        expected, prepared = load_file(run / "models" / f"node-{node}.safetensors"), prepare_main_method(experiment)
        policy = build_checkpoint_policy(run, experiment, prepared, "wall", "")
        assert policy is not None
        resumed = restore_run_folder(policy, ResumePoint(run, "round-10"), experiment, prepared, [node], "")
        for epoch, each in enumerate((None, resumed), start=2 * number):
            trained = run_rank(world, prepare_main_method(experiment), epoch, 0, lambda _: None, each)
            torch.testing.assert_close(trained[node].state_dict(), expected, rtol=0, atol=0)
    ddp, allreduce = (prepare_main_method(place.experiment(order=PACED, algorithm=a)) for a in ("ddp", "allreduce"))
    one, other = run_rank(world, ddp, 2 * len(ORDERS), 0, lambda _: None), simulate(allreduce, lambda _: None)
    torch.testing.assert_close(flat_parameters(one[node]), flat_parameters(other[node]))


def run_on_device(folder: Path) -> None:
    device.register()
    place = build_place(folder / "runs")
    for number, order in enumerate(ORDERS):
        runs = [place.simulate(f"{name}-{number}", order=order, device=name) for name in ("cpu", device.NAME)]
        assert models(runs[0]) == models(runs[1]), order
        one, other = (build_task(folder, "stored", order=order, device=name) for name in ("cpu", device.NAME))
        assert torch.equal(one.build_batches(0).next()[0], other.build_batches(0).next()[0].cpu())


def run_python(*arguments: str) -> str:
    done = subprocess.run([sys.executable, "-m", *arguments], capture_output=True, text=True, timeout=550, check=False)
    assert done.returncode == 0, done.stderr[-6000:]
    return done.stdout


def test_four_processes(tmp_path: Path) -> None:
    torchrun = ("torch.distributed.run", "--standalone", "--nproc-per-node=4", "-m")
    assert run_python(*torchrun, __name__, "rank", str(tmp_path)).count("the same") == 4


@pytest.mark.skipif(not device.can_build(), reason="needs a C++ compiler and ninja")
def test_second_device(tmp_path: Path) -> None:
    assert "the same" in run_python(__name__, "device", str(tmp_path))


if __name__ == "__main__":
    torch.set_num_threads(1)
    {"rank": run_as_rank, "device": run_on_device}[sys.argv[1]](Path(sys.argv[2]))
    sys.stdout.write("the same\n")
