"""Measures by how much a script divides its gradients between the backward pass and the step, as by clipping."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from decentral.integrations.loop.gradient_hooks import call_after_gradient
from decentral.interface.local_problem import ScaledGradient


class ScalingWatch:
    """Compares the norm of one parameter's gradient after the backward pass with its norm in the step.

    That parameter, the *probe*, is the first one that gets a gradient in a step.
    """

    def __init__(self) -> None:
        self._parameters: Sequence[Tensor] = ()
        self._handles: list[RemovableHandle] = []
        self._probe: Tensor | None = None
        self._norm: Tensor | None = None
        self._version = 0
        self._is_removed = False

    def watch(self, parameters: Sequence[Tensor]) -> None:
        """Begin to measure the gradients of these parameters. Until then, `pop` finds nothing."""
        self._parameters = parameters
        self._handles += [
            call_after_gradient(parameter, self._see_gradient)
            for parameter in parameters
            if parameter.requires_grad and not self._is_removed
        ]

    def remove(self) -> None:
        """Remove the hooks from the parameters. Only `see_average` measures from then on."""
        self._is_removed = True
        for handle in self._handles:
            handle.remove()

    def see_average(self) -> None:
        """Measure gradients that the node's ranks have just averaged, so that all of them find the same divisor."""
        for parameter in reversed(self._parameters):
            self._see_gradient(parameter)

    def _see_gradient(self, parameter: Tensor) -> None:
        if self._probe is not None and parameter is not self._probe:
            return
        if (gradient := parameter.grad) is not None and not gradient.is_sparse:
            self._probe = parameter
            self._norm = _measure(gradient)
            self._version = gradient._version

    def pop(self) -> ScaledGradient | None:
        """End a step. Return its gradient, or None if the script has not written to it."""
        gradient = None if self._probe is None else self._probe.grad
        self._probe = None
        if gradient is None or self._norm is None or gradient._version == self._version:
            return None
        parts = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        if any(part.is_sparse for part in parts):  # torch cannot clip these
            return None
        return ScaledGradient(parts, self._norm / _measure(gradient))


def _measure(gradient: Tensor) -> Tensor:
    """Return a gradient's norm `()`, in float32 at least."""
    norm: Tensor = torch.linalg.vector_norm(gradient.detach(), dtype=torch.promote_types(gradient.dtype, torch.float32))
    return norm
