"""Notices the first backward pass through a model. Unlike a forward hook, this also works with compiled code."""

from collections.abc import Callable, Iterable

from torch import Tensor


class FirstBackward:
    """Calls back once, when the first of some parameters has got a gradient.

    Attributes:
        has_run: True from then on.
    """

    def __init__(self, parameters: Iterable[Tensor], callback: Callable[[], None] = lambda: None) -> None:
        self.has_run = False
        self._callback = callback
        self._handles = {
            id(parameter): parameter.register_post_accumulate_grad_hook(self._see_gradient)  # type: ignore[no-untyped-call]
            for parameter in parameters
            if parameter.requires_grad
        }

    def remove(self) -> None:
        """Remove the hooks from the parameters."""
        for handle in self._handles.values():
            handle.remove()

    def _see_gradient(self, parameter: Tensor) -> None:
        if self.has_run:
            return
        self.has_run = True
        for key, handle in self._handles.items():
            if key != id(parameter):  # FSDP may be iterating over the hooks of this one
                handle.remove()
        self._callback()
