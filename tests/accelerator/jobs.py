"""Starts the jobs of the tests on GPUs, as users do."""

import os
import shlex
from pathlib import Path

import torch

from tests.docs.shell import type_commands
from tests.integrations.trainers.ranks import ROOT

LAUNCHERS = {
    "torchrun": "torchrun --standalone --nproc-per-node {ranks}",
    "mpirun": "mpirun --oversubscribe --bind-to none -n {ranks} python",
    "supervise": "decentral supervise --nproc {ranks}",
}


def count_ranks(most: int) -> int:
    """Return how many ranks, up to `most`, can have a GPU of their own."""
    return min(most, torch.cuda.device_count())


def run_job(program: str, ranks: int, folder: Path, launcher: str = "torchrun") -> str:
    """Run a file or `-m MODULE` with its arguments, assert that all ranks succeed, and return their output."""
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    environment = f"env -u NCCL_LAUNCH_ORDER_IMPLICIT PYTHONPATH={shlex.quote(path)}"
    done = type_commands(f"{environment} {LAUNCHERS[launcher].format(ranks=ranks)} {program}", folder)
    assert done.returncode == 0, done.stdout[-12000:]
    assert "destroy_process_group" not in done.stdout, done.stdout[-3000:]
    return done.stdout
