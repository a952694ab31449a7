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
