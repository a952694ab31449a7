"""Tells when a loop first uses the values of gradients, as clipping does; a backward pass is no such use.

DDP has to average the gradients before that use. A tensor has no hook for being read, and a `TorchFunctionMode` would
slow down all operations of the thread. So the class of each gradient is changed to a subclass with a
`__torch_function__`, until the first use.

torch.compile inspects the gradients of parameters whenever it compiles, which one rank may do alone, as for a batch of
a new shape. That is no use either. Only torch's private `CompileContext` tells of it in all supported releases.

Needed by: tests/integrations/loop/ddp/test_plain_loops.py
Upstream: No report is known. It needs a hook of a tensor that runs before its values are read.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, _guards

from decentral.patches.backward_pass import is_in_backward
from decentral.patches.foreign_changes import require_attribute
from decentral.patches.torch_names import tree_leaves

_PURPOSE = "notice the first use of a gradient"
_as_plain_tensors = require_attribute(torch._C, "DisableTorchFunctionSubclass", _PURPOSE)
_CompileContext = require_attribute(_guards, "CompileContext", _PURPOSE)


class _WatchedGradient(Tensor):
    """The class of a gradient while it is watched; any operation on the gradient tells its `watch`."""

    watch: "GradientWatch"

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, arguments: Any = (), keywords: Any = None) -> Any:
        # Compiled code must leave its graph here: the callback communicates.
        run = torch.compiler.disable(_report_and_run) if torch.compiler.is_dynamo_compiling() else _report_and_run  # type: ignore[no-untyped-call]
        return run(function, arguments, keywords or {})


def _report_and_run(function: Any, arguments: Any, keywords: Any) -> Any:
    """Tell the watches of the gradients among an operation's arguments, and run it as on plain tensors."""
    if not is_in_backward() and _CompileContext.try_get() is None:
        for argument in tree_leaves((arguments, keywords)):
            if isinstance(argument, _WatchedGradient):
                argument.watch.report()
    with _as_plain_tensors():
        return function(*arguments, **keywords)


class GradientWatch:
    """Calls `before_use` before the first operation on any watched gradient. The callback may change them in place."""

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
        """Stop watching, and call `before_use`."""
        self.stop()
        self._before_use()
