"""What scripts do with DistributedDataParallel, done with `tree_hook` and without it."""

import copy
import pickle
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from decentral import TreeState
from tests.integrations.tree_hook_ranks import (
    add_hook,
    assert_same_on_ranks,
    draw,
    flatten,
    measure_error,
    note,
    select_rows,
)

SETTINGS = (
    ("star", 4, 1, 0.25),
    ("ring", 32, 1, 1e-5),
    ("complete", 4, 1, 0.25),
    ("path", 2, 2, 0.7),
    ("ring", 0.9, 1, 0.7),
)
"""Graph, bits, ranks of a node, and the largest error of the whole change of the parameters, relative to DDP's."""

Distribute = Callable[..., DistributedDataParallel]
Script = Callable[[Distribute], object]


def build_network() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 48), nn.Tanh(), nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 4))


def compute_loss(model: nn.Module, step: int) -> Tensor:
    (inputs,) = draw([(8, 16)], step)
    return (model(inputs) - inputs[:, :4]).square().mean()


def train(model: nn.Module, steps: int = 3, compute: Callable[[nn.Module, int], Tensor] = compute_loss) -> None:
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for step in range(steps):
        optimizer.zero_grad()
        compute(model, step).backward()
        optimizer.step()


def run_script(script: Script, build_state: Callable[[], Any]) -> Tensor:
    """Return by how much a script changes the parameters of the modules that it distributes."""
    parameters = []
    starts = []

    def distribute(module: nn.Module, **options: Any) -> DistributedDataParallel:
        model = add_hook(module, build_state(), **({"bucket_cap_mb": 0.005} | options))
        parameters.extend(module.parameters())
        starts.append(flatten([*module.parameters()]))
        return model

    torch.manual_seed(0)
    script(distribute)
    assert_same_on_ranks(parameters)
    return flatten(parameters) - torch.cat(starts)


def compare_with_ddp(script: Script, rounding: float = 0) -> None:
    expected = run_script(script, lambda: None)
    for graph, bits, ranks_per_node, limit in select_rows(SETTINGS):
        with note(graph, bits):
            found = run_script(script, partial(TreeState, graph, bits, ranks_per_node=ranks_per_node))
            error = measure_error(found, expected)
            assert error < limit + rounding, error
            assert bits == 32 or error > 1e-3, "the hook was not used"


def check_clipping_and_no_sync() -> None:
    def script(distribute: Distribute) -> None:
        model = distribute(build_network(), gradient_as_bucket_view=True)
        optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
        for step in range(3):
            for part in range(2):
                with nullcontext() if part else model.no_sync():
                    compute_loss(model, 2 * step + part).backward()
            assert nn.utils.clip_grad_norm_(model.parameters(), 0.1) > 0.1
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)

    compare_with_ddp(script)


def check_join_with_a_rank_that_has_no_batch() -> None:
    def script(distribute: Distribute, **options: Any) -> None:
        model = distribute(build_network(), **options)
        with Join([model]):
            train(model, (0, 4, 1, 2)[dist.get_rank()])
        with model.join(divide_by_initial_world_size=True):  # the ranks probe their links in the second of these steps
            train(model, (2, 1, 0, 1)[dist.get_rank()])

    for finds_unused in select_rows((False, True)):
        compare_with_ddp(partial(script, find_unused_parameters=finds_unused))


def check_join_divides_by_the_ranks_that_still_train() -> None:
    def script(distribute: Distribute, **options: Any) -> None:
        model = distribute(build_network(), **options)
        with model.join(divide_by_initial_world_size=False):
            train(model, (0, 4, 1, 2)[dist.get_rank()])
        train(model, 1)

    for finds_unused in select_rows((False, True)):
        compare_with_ddp(partial(script, find_unused_parameters=finds_unused))


class Branches(nn.Module):
    """Only rank 1 uses the second branch, and nobody the third."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.third = (build_network() for _ in range(3))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.first(inputs) + (self.second(inputs) if dist.get_rank() == 1 else 0)


def check_unused_parameters_and_a_static_graph() -> None:
    def script(distribute: Distribute, **options: Any) -> None:
        model = distribute(Branches(), **options)
        train(model)
        assert all(parameter.grad is None for parameter in model.module.third.parameters())

    compare_with_ddp(partial(script, find_unused_parameters=True))
    compare_with_ddp(lambda distribute: train(distribute(build_network(), static_graph=True), 4))


class Shuffled(nn.Module):
    """Its layers run in another order than they were made in, so DDP rebuilds its buckets. One is used twice."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(16, 4)
        self.first = nn.Linear(16, 16)
        self.frozen = nn.Linear(16, 16).requires_grad_(False)
        self.middle = nn.Linear(16, 16)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.last(self.first(self.middle(self.frozen(self.first(inputs))).tanh()))


def check_rebuilt_buckets_with_shared_and_frozen_parameters() -> None:
    def script(distribute: Distribute) -> None:
        model = distribute(Shuffled(), bucket_cap_mb=0.001)
        train(model)
        assert model._has_rebuilt_buckets

    compare_with_ddp(script)


def check_sparse_parameters() -> None:
    def compute(model: nn.Module, step: int) -> Tensor:
        rank = dist.get_rank()
        count = 0 if rank == step else 5  # one rank has no token
        return model(torch.tensor([3, 3, rank, 10 + step, 49 - rank])[:count]).square().sum()

    def script(distribute: Distribute) -> None:
        model = distribute(nn.Sequential(nn.Embedding(50, 16, sparse=True), build_network()))
        train(model, compute=compute)
        assert model.module[0].weight.grad.is_sparse

    compare_with_ddp(script)


def check_autocast_and_a_grad_scaler_that_overflows() -> None:
    def script(distribute: Distribute) -> None:
        model = distribute(build_network())
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
        for step in range(5):
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = compute_loss(model, step)
            scaler.scale(loss * (1e6 if (step, dist.get_rank()) == (2, 3) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 128

    compare_with_ddp(script, rounding=1e-3)


def check_two_models_in_one_backward_pass() -> None:
    def script(distribute: Distribute) -> None:
        train(nn.Sequential(distribute(nn.Linear(16, 16)), distribute(build_network())))

    compare_with_ddp(script)


def check_two_models_with_one_state() -> None:
    state = TreeState("star", 2)
    results = []
    for shared in (None, state):
        torch.manual_seed(0)
        model = nn.Sequential(add_hook(nn.Linear(16, 16), shared), add_hook(build_network(), shared))
        start = flatten([*model.parameters()])
        train(model)
        assert_same_on_ranks([*model.parameters()])
        results.append(flatten([*model.parameters()]) - start)
    assert 0 < measure_error(results[1], results[0]) < 0.7


def check_buffers_and_collectives_of_the_script_during_the_backward_pass() -> None:
    def script(distribute: Distribute) -> None:
        model = distribute(nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), build_network()))
        model.module[1].weight.register_hook(lambda _: dist.barrier())
        train(model)

    compare_with_ddp(script)


def check_a_compiled_model() -> None:
    def script(distribute: Distribute) -> None:
        train(torch.compile(distribute(build_network(), bucket_cap_mb=None), backend="eager"))

    compare_with_ddp(script)


def check_a_compiled_step_that_contains_the_backward_pass() -> None:
    """On CPUs autograd runs the hook in the compiled function's thread, where dynamo traced it."""

    def script(distribute: Distribute) -> None:
        model = distribute(build_network(), bucket_cap_mb=None)
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        add_gradient = torch.compile(lambda inputs: model(inputs).square().mean().backward(), backend="eager")
        for step in range(2):
            optimizer.zero_grad()
            for part in range(2):
                add_gradient(*draw([(8, 16)], 2 * step + part))
            optimizer.step()

    compare_with_ddp(script)


def check_copies_of_a_model_with_its_state_continue_with_the_same_bits() -> None:
    """DDP leaves its hook out of a copy, so the script registers the copied state again."""
    for bits, duplicate in select_rows(
        product((2, 0.5), (lambda pair: pickle.loads(pickle.dumps(pair)), copy.deepcopy))
    ):
        state = TreeState("ring", bits)
        model = add_hook(build_network(), state)
        train(model)
        other, other_state = duplicate((model, state))
        other = add_hook(other.module, other_state)
        train(model)
        train(other)
        assert torch.equal(flatten([*model.parameters()]), flatten([*other.parameters()]))
