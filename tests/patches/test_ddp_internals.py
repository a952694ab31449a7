"""DDP still tells that it is running, rebuilds its buckets on request, and ignores the tensors that are listed."""

from typing import Any

import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.ddp_internals import (
    count_gradient_hooks,
    divides_by_active_ranks,
    find_owning_ddp,
    find_running_ddp,
    has_joined,
    read_ignored_names,
    rebuild_buckets,
    set_ignored_names,
)

pytestmark = pytest.mark.usefixtures("_default_group")


def test_a_hook_finds_the_ddp_around_its_module() -> None:
    model = torch.nn.Linear(1, 1)
    ddp = DistributedDataParallel(model)
    seen = []
    model.register_forward_pre_hook(lambda *_: seen.append(find_running_ddp()))
    ddp(torch.ones(1))
    model(torch.ones(1))
    assert seen == [ddp, None]


@pytest.mark.parametrize("is_requested", [True, False])
def test_buckets_are_rebuilt_once(is_requested: bool) -> None:
    ddp = DistributedDataParallel(torch.nn.Linear(1, 1))
    ddp(torch.ones(1)).backward()
    if is_requested:
        rebuild_buckets(ddp)
    assert ddp.reducer._rebuild_buckets() is not is_requested


def test_ddp_and_its_own_setter_know_the_list_of_ignored_tensors() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    set_ignored_names(model, ["0.bias"])
    assert DistributedDataParallel(model).parameters_to_ignore == {"0.bias"}
    set_by_torch: Any = DistributedDataParallel._set_params_and_buffers_to_ignore_for_model
    set_by_torch(model, ["0.weight"])
    assert read_ignored_names(model) == {"0.weight"}


def test_of_two_ddps_with_a_parameter_the_one_with_the_hook_is_found() -> None:
    model = torch.nn.Linear(1, 1)
    ddps = [DistributedDataParallel(model) for _ in range(2)]
    states = [object(), object()]
    for ddp, state in zip(ddps, states, strict=True):
        ddp.register_comm_hook(state, noop_hook)
    assert [find_owning_ddp(model.bias, state) for state in states] == ddps
    assert find_owning_ddp(torch.ones(1), states[0]) is None


def test_a_hook_learns_of_join() -> None:
    ddp = DistributedDataParallel(torch.nn.Linear(1, 1))
    seen = []

    def hook(state, bucket):
        seen.append((divides_by_active_ranks(ddp), has_joined()))
        return noop_hook(state, bucket)

    ddp.register_comm_hook(None, hook)
    for divides_by_all in (True, False):
        with ddp.join(divide_by_initial_world_size=divides_by_all):
            ddp(torch.ones(1)).backward()
    ddp._match_all_reduce_for_bwd_pass()
    assert seen == [(False, False), (True, False), (True, True)]


def test_the_hooks_of_a_gradient_are_counted() -> None:
    parameter = torch.nn.Parameter(torch.ones(1))
    assert count_gradient_hooks(parameter) == 0
    handle = parameter.register_hook(torch.neg)
    parameter.register_post_accumulate_grad_hook(lambda _: None)
    parameter.register_hook(count_gradient_hooks)  # as any of decentral's own, it does not count
    assert count_gradient_hooks(parameter) == 2
    handle.remove()
    assert count_gradient_hooks(parameter) == 1
