"""A hook that reports forward passes of a module, and that copies and pickles of the module do not have."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn


class ForwardHook:
    """Calls `on_forward` before each forward pass of a module, until it is removed.

    `copy.deepcopy` and `torch.save` call the module's `__reduce_ex__`. It is set on this one module, to leave the hook
    out: a saved model can then be loaded without this package.
    """

    def __init__(self, module: nn.Module, on_forward: Callable[[], None]) -> None:
        self._module, self._on_forward = module, on_forward
        # Before all other hooks, among them FSDP's, which gathers the parameters.
        self._handle = module.register_forward_pre_hook(self._report, prepend=True)
        module.__dict__["__reduce_ex__"] = self._reduce_without_hook

    def _report(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():  # otherwise the call would become part of the compiled forward pass
            self._on_forward()

    def _reduce_without_hook(self, protocol: Any) -> Any:
        reduced: Any = type(self._module).__reduce_ex__(self._module, protocol)
        if len(reduced) == 2:  # without state, and so without hooks, as a module of torch.compile
            return reduced
        function, arguments, state, *rest = reduced
        if isinstance(state, dict) and "_forward_pre_hooks" in state:
            hooks = OrderedDict(
                (number, hook) for number, hook in state["_forward_pre_hooks"].items() if number != self._handle.id
            )
            state = {key: value for key, value in state.items() if key != "__reduce_ex__"}
            state["_forward_pre_hooks"] = hooks
        return function, arguments, state, *rest

    def remove(self) -> None:
        self._handle.remove()
        self._module.__dict__.pop("__reduce_ex__", None)
