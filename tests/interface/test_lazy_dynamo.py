"""Optimizers step without torch._dynamo until somebody compiles, and then as torch has them."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from decentral.interface.lazy_dynamo import defer_exclusion, take_step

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
from decentral.experiment.training.optimizer import build_optimizer_factory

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
    """Importing the package once patched torch.optim in every program; only the command line may do that."""
    done = subprocess.run([sys.executable, "-c", USER_PROGRAM], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
