"""Optimizers step without torch._dynamo until somebody compiles, and then as torch has them."""

import subprocess
import sys
from unittest.mock import patch

import pytest
import torch
from torch.optim.optimizer import (
    _global_optimizer_post_hooks,
    _global_optimizer_pre_hooks,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from decentral.patches import lazy_dynamo

PROGRAM = """
import sys
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from decentral.patches.lazy_dynamo import defer_exclusion, take_step

defer_exclusion()
def steps(kind, step, **options):
    x = torch.nn.Parameter(torch.tensor([1.0, -2.0]))
    optimizer = kind([x], lr=0.1, **options)
    for _ in range(3):
        x.grad = x.detach() * 2
        step(optimizer)
    return optimizer, x

kinds = [(torch.optim.SGD, {"momentum": 0.9}), (torch.optim.AdamW, {}), (torch.optim.RMSprop, {})]
early = [steps(kind, take_step, **options)[1] for kind, options in kinds]
assert "torch._dynamo" not in sys.modules, "imported too early"
called = []
hook = register_optimizer_step_post_hook(lambda *_: called.append(1))
steps(torch.optim.SGD, take_step)
hook.remove()
assert len(called) == 3, "a hook was left out"
late = [steps(kind, lambda optimizer: optimizer.step(), **options)[1] for kind, options in kinds]
assert "torch._dynamo" in sys.modules
assert all(torch.equal(one, other) for one, other in zip(early, late, strict=True))

optimizer, x = steps(torch.optim.SGD, take_step)
compiled = torch.compile(lambda: optimizer.zero_grad(), backend="eager")
compiled()
assert x.grad is None
"""


@pytest.mark.long
def test_steps_are_the_same_before_and_after_dynamo_is_imported() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


USER_PROGRAM = """
import torch
import decentral
from decentral import config
from decentral.experiment.tasks.optimizer import build_optimizer_factory

decentral.init()
model = torch.nn.Linear(2, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
model(torch.ones(2)).sum().backward()
optimizer.step()
build_optimizer_factory(config.Optimizer(), 1)
for method in vars(torch.optim.Optimizer).values():
    excluded = getattr(getattr(method, "__wrapped__", None), "__dynamo_disable", None)
    assert not getattr(excluded, "__module__", "").startswith("decentral"), method
"""


@pytest.mark.long
def test_a_program_of_the_user_keeps_torch_as_it_is() -> None:
    """Only the command line may patch torch.optim; importing the package must not."""
    done = subprocess.run([sys.executable, "-c", USER_PROGRAM], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


def test_torch_keeps_the_excluded_version_of_a_method_where_the_patch_puts_its_own() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)])
    function = torch.optim.Optimizer.zero_grad.__wrapped__
    with patch.object(function, lazy_dynamo._CACHE, create=True) as excluded:
        optimizer.zero_grad()
    excluded.assert_called_once_with(optimizer)


def test_all_four_kinds_of_hooks_are_seen() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)])
    with patch.dict(_global_optimizer_pre_hooks, clear=True), patch.dict(_global_optimizer_post_hooks, clear=True):
        for register in (
            optimizer.register_step_pre_hook,
            optimizer.register_step_post_hook,
            register_optimizer_step_pre_hook,
            register_optimizer_step_post_hook,
        ):
            assert not lazy_dynamo._has_hooks(optimizer)
            with register(print):
                assert lazy_dynamo._has_hooks(optimizer)
