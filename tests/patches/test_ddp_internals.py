"""DDP still tells that it is running, and rebuilds its buckets on request."""

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.ddp_internals import find_running_ddp, rebuild_buckets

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
