"""Refuses a loop that computes gradient after gradient, but never steps an optimizer.

Nodes communicate in the wrapped optimizer's step. So such a loop trains nothing, or each node alone if it changes the
weights by hand. One parameter stands for the model. Gradients that accumulate count as one.
"""

from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.integrations.loop.gradient_hooks import call_after_gradient
from decentral.integrations.loop.watch.step_guard import STEP_CHECKS
from decentral.runtime.transport.gpu.devices import is_capturing_graph

MOST_UNUSED = 16
"""Gradients that a script may discard before its first step, as for a warm-up."""


class UnusedGradients:
    """Counts the gradients of a parameter that are cleared, until any optimizer steps or `remove` is called."""

    def __init__(self, module: nn.Module, parameter: Tensor) -> None:
        self._module = module
        self._parameter = parameter
        self._count = 0
        self._is_new = False  # whether the backward pass under way begins a gradient
        self._handles = [
            parameter.register_hook(self._see_pass),  # type: ignore[no-untyped-call]
            # Unlike the hook above, this one does not run for `torch.autograd.grad`.
            call_after_gradient(parameter, self._see_gradient),
        ]
        STEP_CHECKS.add(self._see_step)

    def remove(self) -> None:
        """Stop counting."""
        STEP_CHECKS.discard(self._see_step)
        for handle in self._handles:
            handle.remove()

    def _see_step(self, _: Optimizer) -> None:
        self.remove()  # a script may train one part first, while gradients pass through this one

    def _see_pass(self, gradient: Tensor | None) -> None:
        self._is_new = False
        if self._module.training and not is_capturing_graph() and _is_readable(gradient):
            held = self._parameter.grad
            is_cleared = held is None or (_is_readable(held) and not held.any())
            self._is_new = is_cleared and gradient is not None and bool(gradient.any())

    def _see_gradient(self, _: Tensor) -> None:
        self._count += self._is_new
        if self._count > MOST_UNUSED:
            self._count = 0
            raise ConfigError(
                f"found {MOST_UNUSED} gradients that were cleared without optimizer.step(), in which nodes exchange "
                "their models; step the optimizer that decentral.wrap returned, or compute gradients that train "
                "nothing under model.eval()"
            )


def _is_readable(gradient: Tensor | None) -> bool:
    """Return whether reading a gradient is cheap and communicates nothing, unlike with shards or DDP's watched ones."""
    return type(gradient) is Tensor and not gradient.is_sparse
