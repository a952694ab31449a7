"""Hooks that report what is done with a module, and that copies and pickles of the module do not have."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

_COPY_METHODS = ("__reduce_ex__", "__deepcopy__")


class ModuleHooks:
    """Calls back before each forward pass, `state_dict` and `load_state_dict` of a module, until it is removed.

    `copy.deepcopy` and `torch.save` call the module's `__reduce_ex__`. It is set on this one module, to leave the hooks
    out: a saved model can then be loaded without this package. So is `__deepcopy__`, if the module's class has one.
    """

    def __init__(
        self,
        module: nn.Module,
        on_forward: Callable[[], None],
        on_save: Callable[[], None],
        on_load: Callable[[nn.Module], None],
    ) -> None:
        self._module, self._on_forward = module, on_forward
        register_save: Any = module.register_state_dict_pre_hook
        register_load: Any = module.register_load_state_dict_pre_hook
        self._handles = {
            # Before all other hooks, among them FSDP's, which gathers the parameters.
            "_forward_pre_hooks": module.register_forward_pre_hook(self._report_forward, prepend=True),
            "_state_dict_pre_hooks": register_save(lambda *_: on_save()),
            "_load_state_dict_pre_hooks": register_load(lambda *_: on_load(module)),
        }
        module.__dict__["__reduce_ex__"] = self._reduce_without_hooks
        if hasattr(type(module), "__deepcopy__"):  # as with a parametrization, such as `weight_norm`
            module.__dict__["__deepcopy__"] = self._copy_without_hooks

    def _report_forward(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():  # otherwise the call would become part of the compiled forward pass
            self._on_forward()

    def _reduce_without_hooks(self, protocol: Any) -> Any:
        reduced: Any = type(self._module).__reduce_ex__(self._module, protocol)
        if len(reduced) == 2:  # without state, and so without hooks, as a module of torch.compile
            return reduced
        function, arguments, state, *rest = reduced
        if isinstance(state, dict) and "_forward_pre_hooks" in state:
            state = self._leave_out_hooks(state)
        return function, arguments, state, *rest

    def _copy_without_hooks(self, memo: dict[int, Any]) -> Any:
        module: Any = self._module
        attributes, module.__dict__ = module.__dict__, self._leave_out_hooks(module.__dict__)
        try:
            return module.__deepcopy__(memo)
        finally:
            module.__dict__ = attributes

    def _leave_out_hooks(self, attributes: dict[str, Any]) -> dict[str, Any]:
        kept = {name: value for name, value in attributes.items() if name not in _COPY_METHODS}
        for kind, handle in self._handles.items():
            kept[kind] = OrderedDict((number, hook) for number, hook in kept[kind].items() if number != handle.id)
        return kept

    def remove(self) -> None:
        for handle in self._handles.values():
            handle.remove()
        for name in _COPY_METHODS:
            self._module.__dict__.pop(name, None)
