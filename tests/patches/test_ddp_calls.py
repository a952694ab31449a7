"""A DDP still runs through the methods that the patch replaces, and the default group still has its store."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.ddp_calls import get_default_store, intercept_ddp, register_hook_now


@pytest.mark.usefixtures("_default_group")
def test_calls_are_seen_and_a_held_hook_can_be_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("forward", "register_comm_hook"):
        monkeypatch.setattr(DistributedDataParallel, name, getattr(DistributedDataParallel, name))
    seen: list[Any] = []
    intercept_ddp(lambda ddp: seen.append(ddp), lambda _ddp, state, _hook: state == "held")
    model = DistributedDataParallel(nn.Linear(2, 2))
    model.register_comm_hook("held", noop_hook)
    register_hook_now(model, None, noop_hook)
    with pytest.raises(RuntimeError, match="only be called once"):
        model.register_comm_hook(None, noop_hook)
    model(torch.ones(2))
    assert seen.pop() is model
    del model
    get_default_store().set("key", "value")
    assert get_default_store().get("key") == b"value"
