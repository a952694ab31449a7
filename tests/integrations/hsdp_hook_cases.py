"""One rank of the job that runs the cases of `register_hsdp_hook`."""

import logging
from collections.abc import Callable
from functools import cache
from math import inf
from typing import Any
from unittest.mock import patch

import networkx as nx
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

import decentral
from decentral.errors import ConfigError
from tests.integrations.tree_hook_ranks import (
    assert_same_on_ranks,
    flatten,
    list_cases,
    list_errors,
    measure_error,
    note,
    run_cases,
)

TOKENS = 51


class Network(nn.Module):
    """No dimension can be halved. It has tied weights, a frozen one, one of a single row, and parts that may rest."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(TOKENS, 129)
        self.first = nn.Linear(129, 255)
        self.second = nn.Linear(255, 129)
        self.optional = nn.Linear(129, 129)
        self.gate = nn.Parameter(torch.ones(1, 129))
        self.twin = nn.Linear(129, 129)
        self.tied = nn.Linear(129, 129)
        self.tied.weight = self.twin.weight
        self.second.bias.requires_grad_(False)

    def forward(self, tokens: Tensor, is_whole: bool = True) -> Tensor:
        hidden = self.second(self.first(self.table(tokens)).tanh())
        if is_whole:
            hidden = self.optional(hidden) * self.gate
        return (self.tied(self.twin(hidden).tanh()).float() - 1).square().mean()


@cache
def build_mesh(shape: tuple[int, int] = (2, 2), device: str = "cpu") -> Any:
    return init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard"))


def build_model(mesh: Any, **options: Any) -> Any:
    torch.manual_seed(0)
    model = Network()
    for part in (model.table, [model.first, model.second], model.optional, model):
        fully_shard(part, mesh=mesh, **options)
    return model


def run_backward(model: Any, step: int, factor: float = 1.0, is_whole: bool = True) -> None:
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    tokens = torch.randint(10, TOKENS, (16,), generator=generator).to(model.gate.device, non_blocking=True)
    (model(tokens, is_whole) * factor).backward()


def read_gradients(model: nn.Module) -> list[Tensor]:
    return [parameter.grad.full_tensor() for parameter in model.parameters() if parameter.grad is not None]


def take_step(model: nn.Module, step: int, **options: Any) -> Tensor:
    """Return the gradient, after a step of SGD."""
    model.zero_grad()
    run_backward(model, step, **options)
    gradient = flatten(read_gradients(model))
    if gradient.isfinite().all():
        torch.optim.SGD(model.parameters(), lr=0.05).step()
    return gradient


def accumulate(model: Any) -> None:
    for step in range(3):
        run_backward(model, step, is_whole=step != 1)


def accumulate_without_all_reduce(model: Any) -> None:
    for step in range(3):
        model.set_requires_all_reduce(step == 2)
        run_backward(model, step)


def force_sums(model: Any) -> None:
    for module in (model.table, model.first, model.optional, model):
        module.set_force_sum_reduction_for_comms(True)
    run_backward(model, 0)


def compare_with_torch(mesh: Any, script: Callable[[Any], None], limit: float, *settings: Any, **options: Any) -> Any:
    """Assert that a script leaves the same gradients on all ranks, near those of torch's HSDP; return its model."""
    plain, hooked = (build_model(mesh, **options) for _ in range(2))
    decentral.register_hsdp_hook(hooked, *settings)
    for model in (plain, hooked):
        script(model)
    found = read_gradients(hooked)
    assert_same_on_ranks(found)
    error = measure_error(flatten(found), flatten(read_gradients(plain)))
    assert limit / 100 < error < limit or error < limit < 1e-3, error
    return hooked


def check_32_bits_give_the_gradients_of_torch() -> None:
    mesh = build_mesh()
    for script in (accumulate, accumulate_without_all_reduce, force_sums):
        with note(script):
            compare_with_torch(mesh, script, 1e-6, "complete", 32)


def check_4_bits_are_near_and_keep_unused_rows_zero() -> None:
    by_columns = {"shard_placement_fn": lambda parameter: Shard(parameter.dim() - 1)}
    halves = [{"mp_policy": MixedPrecisionPolicy(dtype)} for dtype in (torch.bfloat16, torch.float16)]
    mesh = build_mesh()
    for options in ({}, by_columns, *halves):
        with note(options):
            model = compare_with_torch(mesh, accumulate, 0.2, **options)
            assert not model.table.weight.grad.full_tensor()[:10].any()


def check_a_graph_has_a_node_for_each_replica() -> None:
    compare_with_torch(build_mesh((4, 1)), accumulate, 0.2, "ring")
    compare_with_torch(build_mesh(), accumulate, 0.2, nx.path_graph(2))
    with pytest.raises(ConfigError, match="2"):
        decentral.register_hsdp_hook(build_model(build_mesh()), nx.path_graph(4))


def check_a_step_counts_once_and_sends_its_bits() -> None:
    model = build_model(build_mesh())
    state = decentral.register_hsdp_hook(model)
    for step in range(3):
        take_step(model, step)
    elements = sum(parameter.to_local().numel() for parameter in model.parameters() if parameter.requires_grad)
    assert state.state_dict()["step"] == decentral.stats(state)["steps"] == 3
    assert 4 < 8 * decentral.stats(state)["bytes_sent"] / 3 / elements < 5


def check_a_checkpoint_resumes_bit_for_bit() -> None:
    mesh = build_mesh()
    for bits in (2, 0.5):
        unbroken, resumed = (build_model(mesh) for _ in range(2))
        states = [decentral.register_hsdp_hook(model, bits=bits) for model in (unbroken, resumed)]
        for step in range(3):
            take_step(unbroken, step, is_whole=step > 0)
        dcp.save({"model": unbroken, "hook": states[0]}, checkpoint_id=f"saved-{bits}")
        dcp.load({"model": resumed, "hook": states[1]}, checkpoint_id=f"saved-{bits}")
        for step in range(3, 5):
            assert torch.equal(take_step(resumed, step), take_step(unbroken, step)), (bits, step)


def check_an_overflow_is_forgotten_also_where_a_module_rests() -> None:
    mesh = build_mesh()
    for bits in (2, 0.5):
        model = build_model(mesh)
        decentral.register_hsdp_hook(model, bits=bits)
        take_step(model, 0)
        assert not take_step(model, 1, factor=inf if dist.get_rank() == 3 else 1.0).isfinite().all()
        for step in range(2, 6):
            assert take_step(model, step, is_whole=step > 3).isfinite().all(), (bits, step)


def check_factors_keep_what_accumulated_passes_have_not_sent() -> None:
    """The weights do not change between them, as after a pass that the script has discarded."""
    mesh = build_mesh()
    plain, hooked = (build_model(mesh) for _ in range(2))
    state = decentral.register_hsdp_hook(hooked, bits=0.5)
    errors = []
    for _ in range(12):
        for model in (plain, hooked):
            run_backward(model, 0)
        errors.append(measure_error(flatten(read_gradients(hooked)), flatten(read_gradients(plain))))
    assert flatten(list_errors(state)).any()
    assert errors[-1] < errors[1] / 2, errors


def check_all_shards_choose_the_same_bits_and_one_rank_says_so() -> None:
    model = build_model(build_mesh())
    state = decentral.register_hsdp_hook(model, bits="auto")
    with patch("decentral.runtime.trees.meter.log_event") as log_event:
        for step in range(12):
            take_step(model, step)
    statistics = decentral.stats(state)
    assert_same_on_ranks([torch.tensor([statistics["bits"], statistics["ratio"]])])
    assert [call.args[0] for call in log_event.call_args_list] == [logging.INFO] * (dist.get_rank() == 0)


def check_other_models_are_refused() -> None:
    mesh = build_mesh()
    for model in (Network(), build_model(mesh["shard"])):
        with pytest.raises(ConfigError, match=r"^found no module under HSDP"):
            decentral.register_hsdp_hook(model)
    model = Network()
    fully_shard(model.table, mesh=build_mesh((4, 1)))
    fully_shard(model, mesh=mesh)
    with pytest.raises(ConfigError, match=r"and others over \[0, 1, 2, 3\]; required: the same replicas"):
        decentral.register_hsdp_hook(model)


def run_all() -> None:
    """All cases have one process group, since DTensor's caches would outlive it."""
    for case in list_cases(globals()).values():
        case()


if __name__ == "__main__":
    run_cases({"all": run_all})
