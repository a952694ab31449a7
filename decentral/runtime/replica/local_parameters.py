"""Trains the parameters that stay each rank's own, as DDP would: once for each gradient, with the script's settings.

A method may step the optimizer with other settings, at another time, or not at all. If it takes an ordinary step, the
local parameters take part in that. Otherwise they are hidden from the method's steps, and get a step of their own.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from torch import Tensor
from torch.optim import Optimizer


class LocalParameters:
    """Keeps track of the step that an optimizer's local `parameters` are owed."""

    def __init__(self, optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._owed_settings: list[object] | None = None  # the script's, while a step is owed

    def see_gradient(self) -> None:
        """Note that the parameters have a new gradient."""
        self._owed_settings = self._list_settings()

    def _list_settings(self) -> list[object]:
        return [value for group in self._optimizer.param_groups for value in group.values()]

    @contextmanager
    def join_or_hide(self) -> Iterator[None]:
        """Context of a step by the method, which moves the local parameters only if it is the step they are owed."""
        owed = self._owed_settings
        joins = owed is not None and [*map(id, owed)] == [*map(id, self._list_settings())]
        if joins:
            self._owed_settings = None
        with nullcontext() if joins else hide_gradients(self._parameters):
            yield

    def pop_owed(self) -> bool:
        """Return whether the parameters are still owed a step, and count it as taken."""
        is_owed = self._owed_settings is not None
        self._owed_settings = None
        return is_owed


@contextmanager
def hide_gradients(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Leave the parameters without gradients within the context, so that an optimizer skips them."""
    gradients = [parameter.grad for parameter in parameters]
    for parameter in parameters:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
