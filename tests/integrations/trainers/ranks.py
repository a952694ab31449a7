"""Runs the cases of a module on two nodes, in one job that is forked after the imports, which take longer than they."""

import gc
import multiprocessing
import os
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from itertools import chain
from pathlib import Path
from tempfile import mkdtemp
from unittest.mock import Mock, patch

import torch
import torch.distributed as dist
from packaging.version import Version
from torch import Tensor, nn
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

import decentral
from decentral.integrations.loop.arguments.settings import resolve_topology

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
ROOT = Path(__file__).parents[3]
METHODS_WITH_MEMORY = (
    {"algorithm": "streaming", "topology": "auto"},
    {"algorithm": {"name": "streaming", "schedule": "auto"}, "topology": "auto"},
    {"algorithm": {"name": "diloco", "every": 5}},
    {"algorithm": {"name": "delayed-dsgd", "delay": 2}},
    {"algorithm": {"name": "tree-allreduce", "bits": 2}},
)
"""Arguments of `wrap` for methods that remember earlier weights, or have messages in flight."""


def start(module: str, folder: Path, *cases: str) -> str:
    """Run cases, by default all, and return what the ranks have written to stderr."""
    return run_python(folder, "-m", f"tests.integrations.trainers.{module}", *cases)


def run_python(folder: Path, *words: str) -> str:
    """Run a program that may import the tests, assert that it succeeds, and return its stderr."""
    command = [sys.executable, *words]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-8000:]
    return done.stderr


def fork_ranks(count: int, work: Callable[..., None], *arguments: object) -> None:
    """Have torchrun's launcher fork ranks from this process, which then need not repeat its imports."""
    resolve_topology("complete", 2, None)  # the first call builds the schema of settings, and imports more
    gc.freeze()  # accelerate collects the garbage whenever a training begins
    rendezvous = {"rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0", "run_id": "cases"}
    config = LaunchConfig(1, 1, nproc_per_node=count, max_restarts=0, start_method="fork", **rendezvous)
    # In a child, so that a later job's ranks are not forked beside the threads that this launcher leaves running.
    launcher = multiprocessing.get_context("fork").Process(target=elastic_launch(config, work), args=arguments)
    launcher.start()
    launcher.join()
    assert launcher.exitcode == 0


def run_cases(cases: Iterable[Callable[[], None]], ranks_per_node: int = 1) -> None:
    """Let the ranks of two nodes run the cases that the command line names, by default all."""
    named = {case.__name__: case for case in cases}
    fork_ranks(2 * ranks_per_node, run_as_rank, [named[name] for name in sys.argv[1:] or named], ranks_per_node)


def run_as_rank(cases: Iterable[Callable[[], None]], ranks_per_node: int) -> None:
    """Run each case in a folder of its own; our warnings are errors."""
    decentral.init(timeout_s=60, ranks_per_node=ranks_per_node)
    warnings.filterwarnings("error", ".*decentral")
    root = Path.cwd()
    for case in cases:
        folder = [mkdtemp(prefix=case.__name__, dir=root)]
        dist.broadcast_object_list(folder)
        os.chdir(folder[0])
        case()
    decentral.shutdown()


def is_older(package: str, release: str) -> bool:
    """Whether the installed package is older than a release, as under `make test-lowest`."""
    return Version(version(package)) < Version(release)


def trainer_takes_fsdp2() -> bool:
    """Whether `fsdp=True` in a Trainer's arguments means FSDP2; older releases name it in another way."""
    return not is_older("transformers", "5.20")


def flatten(model: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().flatten().float() for parameter in model.parameters()])


def is_same_on_ranks(tensor: Tensor) -> bool:
    dist.all_gather(found := [torch.empty_like(tensor) for _ in range(dist.get_world_size())], tensor)
    return all(torch.equal(each, tensor) for each in found)


@contextmanager
def forbid_collectives() -> Iterator[None]:
    """Make the collectives of torch's default group fail within the context."""
    names = ("all_gather", "all_reduce", "barrier", "broadcast", "broadcast_object_list")
    with patch.multiple(dist, **{name: Mock(side_effect=AssertionError(f"{name} was called")) for name in names}):
        yield


def check_shares(epochs: Sequence[Sequence[int]], samples: int) -> None:
    """Assert that the ranks have divided the samples in each epoch, and each time in another way.

    Args:
        epochs: for each, the numbers of this rank's samples.
    """
    by_rank: list[Sequence[Sequence[int]]] = [[]] * dist.get_world_size()
    dist.all_gather_object(by_rank, epochs)
    assert len(epochs) > 1
    for shares in zip(*by_rank, strict=True):
        assert sorted(chain(*shares)) == list(range(samples))
    assert len({frozenset(share) for share in epochs}) == len(epochs)
