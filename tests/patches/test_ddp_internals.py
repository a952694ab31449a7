"""DDP still tells that it is running, rebuilds its buckets on request, and ignores the tensors that are listed."""

from typing import Any

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.ddp_internals import find_running_ddp, read_ignored_names, rebuild_buckets, set_ignored_names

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
