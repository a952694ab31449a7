"""A gradient's class can still be changed, and then reports its first use outside a backward pass."""

from collections.abc import Callable

import pytest
import torch

from decentral.patches.gradient_watch import GradientWatch

USES = {
    "clipping": lambda weight: torch.nn.utils.clip_grad_norm_([weight], 100.0),
    "method": lambda weight: weight.grad.norm(),
    "list": lambda weight: torch._foreach_norm([weight.grad])[0],
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_the_callback_changes_the_gradient_before_its_first_use(use: Callable[[torch.Tensor], torch.Tensor]) -> None:
    weight = torch.ones(1, requires_grad=True)
    weight.sum().backward()
    watch = GradientWatch(lambda: weight.grad.mul_(10))
    watch.start([weight.grad])
    weight.sum().backward()  # which is no use
    assert [float(use(weight)), float(use(weight))] == [20.0, 20.0]
    assert type(weight.grad) is torch.Tensor


def test_compiling_is_no_use_but_compiled_code_is() -> None:
    """A rank that compiles anew between two passes of a step must not begin an average that no other expects."""
    weight = torch.ones(1, requires_grad=True)
    weight.sum().backward()
    watch = GradientWatch(lambda: weight.grad.mul_(10))
    watch.start([weight.grad])
    torch.compile(lambda: weight.sum(), backend="eager", fullgraph=True)().backward()
    assert float(torch.compile(lambda: weight.grad.sum(), backend="eager")()) == 20.0
