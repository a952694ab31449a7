"""Forward passes that will be repeated, and backward passes, are still recognized."""

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from decentral.patches.backward_pass import call_after_backward, is_in_backward, will_be_recomputed


def test_both_runs_of_a_checkpointed_function_differ_from_an_evaluation() -> None:
    seen = []

    def square(x: Tensor) -> Tensor:
        seen.append((will_be_recomputed(), is_in_backward()))
        return x * x

    x = torch.ones((), requires_grad=True)
    checkpoint(square, x, use_reentrant=True).backward()
    with torch.no_grad():
        checkpoint(square, x, use_reentrant=True)
    assert seen == [(True, False), (False, True), (False, False)]


def test_callbacks_run_in_their_order_once_all_gradients_are_there() -> None:
    x = torch.ones((), requires_grad=True)
    loss = 3 * x
    seen = []
    loss.register_hook(lambda _: call_after_backward(lambda: seen.append(float(x.grad))))
    loss.register_hook(lambda _: call_after_backward(lambda: seen.append("second")))
    loss.backward()
    assert seen == [3.0, "second"]
