"""Two nodes of two ranks on real processes, which run the functions of a module as cases."""

import sys
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import mse_loss

import decentral
from decentral.errors import Notice
from tests.integrations.trainers.ranks import fork_ranks, run_python

NODES = RANKS = 2


def start(module: str, folder: Path, *cases: str, ranks: int = NODES * RANKS) -> str:
    """Let torchrun start a module on all ranks, and return what these have written to stderr."""
    torchrun = "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"
    return run_python(folder, *torchrun, "-m", module, *cases)


def run_cases(cases: Iterable[Callable[[], None]]) -> None:
    """Fork all ranks, which run those of the cases that the command line names."""
    named = {case.__name__: case for case in cases}
    fork_ranks(NODES * RANKS, run_as_rank, [named[name] for name in sys.argv[1:]])


def run_as_rank(cases: Iterable[Callable[[], None]]) -> None:
    warnings.simplefilter("ignore", Notice)
    decentral.init(timeout_s=60, ranks_per_node=RANKS)
    for case in cases:
        case()
    decentral.shutdown()


def build_model(seed: int = 0) -> nn.Sequential:
    """75 numbers: the shares of two ranks differ in size, and divide a matrix."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))


def compute_loss(model: nn.Module, rank: int, step: int) -> Tensor:
    """Return the loss of the minibatch that a rank of the job has in a step."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    inputs = torch.randn(8, 5, generator=generator).to(next(model.parameters()).dtype)
    return mse_loss(model(inputs), inputs[:, :3] * (1 + rank / 4))


def flatten(model: nn.Module) -> Tensor:
    """Return all parameters; the ranks of a node that has shards call this together."""
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]
    return torch.cat([each.detach().reshape(-1).float() for each in whole])


def gather_from_node(own: Tensor) -> list[Tensor]:
    """Return the tensor of each rank of this node."""
    group = decentral.node_mesh().get_group()
    dist.all_gather(found := [torch.empty_like(own) for _ in range(group.size())], own, group)
    return found


def assert_equal_in_node(own: Tensor, note: object = "") -> None:
    assert all(torch.equal(each, own) for each in gather_from_node(own)), note


def assert_equal_in_job(own: Tensor, note: object = "") -> None:
    dist.all_gather(found := [torch.empty_like(own) for _ in range(dist.get_world_size())], own)
    assert all(torch.equal(each, own) for each in found), note
