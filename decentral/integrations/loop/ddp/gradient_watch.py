"""Tells when a loop first uses the values of gradients, as clipping does; a backward pass is no such use."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from decentral.integrations.loop.model.recomputation import is_in_backward


class _WatchedGradient(Tensor):
    watch: "GradientWatch"

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, arguments: Any = (), keywords: Any = None) -> Any:
        for argument in tree_leaves((arguments, keywords)):
            if isinstance(argument, cls) and not is_in_backward():
                argument.watch.report()
        with torch._C.DisableTorchFunctionSubclass():
            return function(*arguments, **(keywords or {}))


class GradientWatch:
    """Calls `before_use` before the first operation on one of the watched gradients, which may change them in place."""

    def __init__(self, before_use: Callable[[], None]) -> None:
        self._before_use = before_use
        self._gradients: list[Any] = []

    def start(self, gradients: Iterable[Tensor]) -> None:
        """Watch these gradients in place of earlier ones."""
        self.stop()
        self._gradients = [gradient for gradient in gradients if type(gradient) is Tensor]
        for gradient in self._gradients:
            gradient.__class__ = _WatchedGradient
            gradient.watch = self

    def stop(self) -> None:
        """Make the gradients plain tensors again."""
        for gradient in self._gradients:
            gradient.__class__ = Tensor
            del gradient.watch
        self._gradients = []

    def report(self) -> None:
        """Stop, and report the use."""
        self.stop()
        self._before_use()
