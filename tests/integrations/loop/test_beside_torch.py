"""Functions of torch.distributed beside decentral, and how an error of one rank ends the job."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d, init_process_group
from torch.utils.data import DistributedSampler, TensorDataset

import decentral
from tests.integrations.trainers.ranks import TORCHRUN
from tests.support.ports import find_port

pytestmark = pytest.mark.usefixtures("without_launcher")
SCRIPT = """
import sys

import torch
import torch.distributed as dist
from torch.distributed import all_reduce, init_process_group
from torch.utils.data import DistributedSampler, TensorDataset

import decentral

if "before" in sys.argv:
    init_process_group("gloo")
decentral.init()
if "after" in sys.argv:
    init_process_group("gloo")
rank = decentral.rank()
assert list(DistributedSampler(TensorDataset(torch.arange(6)), shuffle=False)) == [rank, rank + 2, rank + 4]
total = torch.tensor(rank + 1.0)
all_reduce(total)
assert total == 3
model = torch.nn.Linear(2, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(5):
    optimizer.zero_grad()
    model(torch.full((1, 2), rank + 1.0)).sum().backward()
    if "fail" in sys.argv and (rank, step) == (1, 3):
        raise ValueError("a bad sample")
    optimizer.step()
dist.barrier()
dist.destroy_process_group()
"""
SPAWNED = """
import os

import torch.distributed as dist
import torch.multiprocessing as mp

import decentral


def main(rank, size):
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=os.environ["FREE_PORT"])
    dist.init_process_group("gloo", rank=rank, world_size=size)
    decentral.init()
    assert (decentral.rank(), decentral.size(), decentral.local_rank()) == (rank, 2, rank)


if __name__ == "__main__":
    mp.spawn(main, args=(2,), nprocs=2)
"""
MPIRUN = ["mpirun", "--oversubscribe", "-n", "2", sys.executable]


def test_all_ranks_are_the_default_group_until_the_script_makes_its_own() -> None:
    original = dist.init_process_group
    decentral.init()
    assert list(DistributedSampler(TensorDataset(torch.arange(3)), shuffle=False)) == [0, 1, 2]
    ours = dist.group.WORLD
    globals()["init_process_group"]("gloo")  # which this module has imported by name
    assert dist.group.WORLD is not ours
    with pytest.raises(ValueError, match="twice"):
        dist.init_process_group("gloo")
    decentral.shutdown()
    assert dist.is_initialized()
    dist.destroy_process_group()
    assert dist.init_process_group is distributed_c10d.init_process_group is init_process_group is original


def test_the_default_group_ends_with_the_session() -> None:
    decentral.init()
    dist.barrier()
    decentral.shutdown()
    assert not dist.is_initialized()


def run(launcher: list[str], folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "script.py").write_text(SCRIPT)
    root = {"OMP_NUM_THREADS": "1", "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    command = [*launcher, "script.py", *arguments]
    return subprocess.run(command, cwd=folder, env=os.environ | root, capture_output=True, text=True, timeout=100)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    ("launcher", "when"),
    [
        (TORCHRUN, ""),
        (TORCHRUN, "before"),
        (TORCHRUN, "after"),
        pytest.param(MPIRUN, "after", marks=pytest.mark.skipif(shutil.which("mpirun") is None, reason="no mpirun")),
    ],
)
def test_samplers_and_collectives_work_beside_gossip(launcher: list[str], when: str, tmp_path: Path) -> None:
    done = run(launcher, tmp_path, when)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
@pytest.mark.processes
def test_the_job_ends_with_the_error_of_the_rank_that_failed(tmp_path: Path) -> None:
    """If the others ended first, torchrun would report one of them."""
    done = run(TORCHRUN, tmp_path, "fail")
    assert done.returncode == 1
    assert "[rank 1] ValueError: a bad sample\n" in done.stderr
    assert "decentral: node 0 is stopping because node 1 failed: ValueError: a bad sample\n" in done.stderr
    cause = done.stderr.partition("Root Cause")[2]
    assert "rank      : 1 " in cause
    assert "ValueError: a bad sample" in cause


@pytest.mark.long
@pytest.mark.processes
def test_processes_that_torch_spawns_are_ranks(tmp_path: Path) -> None:
    """No launcher sets variables here, yet a process must not train alone as the only node."""
    (tmp_path / "spawned.py").write_text(SPAWNED)
    environment = os.environ | {"FREE_PORT": find_port()}
    command = [sys.executable, "spawned.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
