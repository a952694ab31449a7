"""Runs the cases of a module on two nodes, in one job that is forked after the imports, which take longer than they."""

import gc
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

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
ROOT = Path(__file__).parents[2]
METHODS_WITH_MEMORY = (
    {"algorithm": "streaming", "topology": "auto"},
    {"algorithm": {"name": "diloco", "every": 5}},
    {"algorithm": {"name": "delayed-dsgd", "delay": 2}},
)
"""Arguments of `wrap` for methods that remember earlier weights, or have messages in flight."""


def start(module: str, folder: Path, *cases: str) -> str:
    """Run cases, by default all, and return what the ranks have written to stderr."""
    command = [sys.executable, "-m", f"tests.integrations.{module}", *cases]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr[-6000:]
    return done.stderr


def run_cases(cases: Iterable[Callable[[], None]], ranks_per_node: int = 1) -> None:
    """Have torchrun's launcher fork the ranks of two nodes, which run the cases that the command line names."""
    gc.freeze()  # accelerate collects the garbage whenever a training begins
    meeting = {"rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0", "run_id": "cases"}
    config = LaunchConfig(1, 1, nproc_per_node=2 * ranks_per_node, max_restarts=0, start_method="fork", **meeting)
    elastic_launch(config, run_as_rank)(cases, ranks_per_node)


def run_as_rank(cases: Iterable[Callable[[], None]], ranks_per_node: int) -> None:
    """Run each case in a folder of its own; our warnings are errors."""
    decentral.init(timeout_s=60, ranks_per_node=ranks_per_node)
    warnings.filterwarnings("error", ".*decentral")
    named, root = {case.__name__: case for case in cases}, Path.cwd()
    for name in sys.argv[1:] or named:
        folder = [mkdtemp(prefix=name, dir=root)]
        dist.broadcast_object_list(folder)
        os.chdir(folder[0])
        named[name]()
    decentral.shutdown()


def is_older(package: str, release: str) -> bool:
    """Whether the installed package is older than a release, as under `make test-lowest`."""
    return Version(version(package)) < Version(release)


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
