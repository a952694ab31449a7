"""`tree-allreduce` in a wrapped loop, against torch's DDP and the bare hook; started as four ranks by a launcher.

The argument is a transport, or `nodes` for two nodes of two ranks.
"""

import gc
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from copy import deepcopy
from typing import Any
from unittest.mock import patch

import networkx as nx
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.compression.trees.bit_choice import TreeLinks
from decentral.integrations.loop.job import get_session
from decentral.runtime.trees.tree_probe import TreeProbe


def build() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(20, 71), nn.Tanh(), nn.Linear(71, 71), nn.Tanh(), nn.Linear(71, 1))


def build_optimizer(model: nn.Module) -> Any:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def wrap(model: nn.Module, topology: Any, **options: Any) -> tuple[Any, Any]:
    algorithm = {"name": "tree-allreduce", "bucket_mb": 0.004, **options}
    return decentral.wrap(model, build_optimizer(model), algorithm=algorithm, topology=topology)


def train(model: Any, optimizer: Any, steps: Iterable[int], passes: int = 1) -> None:
    """Train on each rank's own batches, with clipping that is always active."""
    for step in steps:
        optimizer.zero_grad()
        for index in range(passes):
            inputs = torch.randn(
                8, 20, generator=torch.Generator().manual_seed(100 * step + 10 * index + dist.get_rank())
            )
            with model.no_sync() if index + 1 < passes else nullcontext():
                (model(inputs) - inputs[:, :1]).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


def flatten(model: nn.Module) -> Tensor:
    """Return all parameters, and assert that all ranks have the same bits."""
    whole = [getattr(parameter, "full_tensor", parameter.clone)() for parameter in model.parameters()]
    own = nn.utils.parameters_to_vector(whole).detach()
    of_ranks = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(of_ranks, own)
    assert all(torch.equal(own, other) for other in of_ranks)
    return own


def train_under_ddp(state: decentral.TreeState | None = None, passes: int = 1) -> Tensor:
    model = DistributedDataParallel(build())
    if state is not None:
        model.register_comm_hook(state, decentral.tree_hook)
    train(model, build_optimizer(model), range(5), passes)
    return flatten(model)


def compare_with_the_bare_hook(graph: nx.Graph, transport_name: str) -> None:
    """Both run the same stages, whatever carries their messages. A saved state goes on with the same bits."""
    expected = train_under_ddp(decentral.TreeState(graph, bits=2))
    model, optimizer = wrap(build(), graph, bits=2)
    train(model, optimizer, range(3))
    saved = deepcopy([model.state_dict(), optimizer.state_dict(), decentral.state_dict(optimizer)])
    train(model, optimizer, range(3, 5))
    assert torch.equal(flatten(model), expected)
    assert get_session().find_wrapped(model).replica.transports == {transport_name}
    decentral.unwrap(model)

    model, optimizer = wrap(build(), graph, bits=2)
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    decentral.load_state_dict(optimizer, saved[2])
    train(model, optimizer, range(3, 5))
    assert torch.equal(flatten(model), expected)
    decentral.unwrap(model)


def compare_shards_with_ddp() -> None:
    from torch.distributed.fsdp import fully_shard

    start = flatten(build())
    for passes, bits, tolerance in ((2, 32, 1e-5), (1, 4, 0.2), (1, 2, 0.6), (1, 0.9, 0.6)):
        expected = train_under_ddp(passes=passes)
        model = build()
        for module in (model[2], model):
            fully_shard(module, mesh=decentral.node_mesh())
        model, optimizer = wrap(model, "complete", bits=bits)
        train(model, optimizer, range(5), passes)
        error = (flatten(model) - expected).norm() / (expected - start).norm()
        assert error < tolerance, (bits, error)
        assert bits == 32 or error > 1e-3
        decentral.unwrap(model)


def keep_pruned_weights_and_one_model(model: Any) -> None:
    """Only the first node loads an earlier state, whose step would seed other signs."""
    kept = (torch.arange(71 * 20) % 3 == 0).view(71, 20)
    weight = model[0].weight
    weight.data *= kept
    weight.register_hook(kept.mul)
    model, optimizer = wrap(model, "complete")
    train(model, optimizer, range(2))
    if decentral.rank() == 0:
        get_session().find_wrapped(model).replica.node.state.memory.step = 0
    train(model, optimizer, range(2))
    flatten(model)
    assert torch.equal(weight.detach() != 0, kept)
    decentral.unwrap(model)


def accumulate_without_no_sync(model: nn.Module) -> None:
    """FSDP's shards, and the first step of any model, are averaged after each backward pass."""
    batches = torch.randn(12, 8, 20, generator=torch.Generator().manual_seed(dist.get_rank()))
    start = flatten(build())
    exact = DistributedDataParallel(build())
    changes = []
    for replica, optimizer in ((exact, build_optimizer(exact)), wrap(model, "complete")):
        for inputs in batches:
            (replica(inputs) - 1).square().mean().backward()
        optimizer.step()
        changes.append(flatten(replica) - start)
    error = (changes[1] - changes[0]).norm() / changes[0].norm()
    assert error < 0.1, error
    decentral.unwrap(model)


def finish_after_unequal_steps(model: nn.Module) -> None:
    model, optimizer = wrap(model, "complete")
    train(model, optimizer, range(2 + decentral.rank()))
    decentral.finish_steps(model)
    assert not torch.equal(flatten(model), flatten(build()))
    decentral.unwrap(model)


def drop_models_without_unwrapping() -> None:
    """A search for hyperparameters does that. The lanes' threads must end with the model."""
    for _ in range(2):
        train(*wrap(build(), "ring"), range(1))
    dist.barrier()
    gc.collect()
    assert not [thread for thread in threading.enumerate() if thread.name == "decentral-trees"]


def agree_on_a_choice(build_model: Callable[[], nn.Module]) -> None:
    """Only the last rank finds the links slow. Its shard has no trees in common with the others of its node."""
    links = TreeLinks(0.0, float(dist.get_rank() == 3), 3)
    model, optimizer = wrap(build_model(), "complete", bits="auto")
    with patch.object(TreeProbe, "measure", return_value=links):
        train(model, optimizer, range(7))
    flatten(model)
    found = decentral.stats(optimizer)
    chosen: list[Any] = [None] * 4
    dist.all_gather_object(chosen, found["bits"])
    assert max(chosen) == min(chosen) <= 1
    assert min(found["ratio"], found["speedup"]) > 1
    saved = deepcopy(decentral.state_dict(optimizer))
    decentral.unwrap(model)

    model, optimizer = wrap(build_model(), "complete", bits="auto")
    decentral.load_state_dict(optimizer, saved)
    train(model, optimizer, range(1))
    assert decentral.stats(optimizer)["bits"] == found["bits"]
    decentral.unwrap(model)


def divide_microbatches(model: nn.Module, count: int) -> None:
    """The ranks' shares add up to the batch of one process, also if some have none."""
    model, optimizer = wrap(model, "complete", bits=32)
    alone = build()
    for learner, inner, list_numbers in (
        (model, optimizer, optimizer.microbatches),
        (alone, build_optimizer(alone), range),
    ):
        for step in range(3):
            inner.zero_grad()
            for number in list_numbers(count):
                inputs = torch.randn(8, 20, generator=torch.Generator().manual_seed(100 * step + number))
                ((learner(inputs) - inputs[:, :1]).square().mean() / count).backward()
            inner.step()
    torch.testing.assert_close(flatten(model), flatten(alone), atol=1e-6, rtol=0)
    decentral.unwrap(model)


if __name__ == "__main__":
    if sys.argv[1] == "nodes":
        from torch.distributed.fsdp import fully_shard

        decentral.init(ranks_per_node=2)
        compare_with_the_bare_hook(nx.path_graph(2), sys.argv[2])
        compare_shards_with_ddp()
        agree_on_a_choice(lambda: fully_shard(build(), mesh=decentral.node_mesh()))
        finish_after_unequal_steps(fully_shard(build(), mesh=decentral.node_mesh()))
        if torch.__version__ >= "2.9":  # before, FSDP2 itself sums over gloo in place of averaging
            accumulate_without_no_sync(fully_shard(build(), mesh=decentral.node_mesh()))
            divide_microbatches(fully_shard(build(), mesh=decentral.node_mesh()), 8)
    else:
        decentral.init(sys.argv[1])
        for count in (3, 9):
            divide_microbatches(build(), count)
        compare_with_the_bare_hook(nx.Graph([(2, 0), (0, 3), (3, 1), (2, 3)]), sys.argv[2])
        accumulate_without_no_sync(build())
        finish_after_unequal_steps(build())
        agree_on_a_choice(build)
        drop_models_without_unwrapping()
    keep_pruned_weights_and_one_model(build())
    print("all equal")  # noqa: T201
    decentral.shutdown()
