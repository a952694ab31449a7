"""Hooks that report what is done with a module, and that copies and pickles of the module do not have.

torch copies and pickles a module's hooks with the module, and has no way to register a hook that stays behind. Ours
lead to the open connections of a job. So this module takes them out of the private dicts in which torch keeps hooks.

Needed by: tests/integrations/loop/state/test_saving.py
Upstream: https://github.com/pytorch/pytorch/issues/2847 asks for public access to a module's hooks. For hooks that
copies leave out, which would end all of this, no report is known.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from decentral.errors import ConfigError
from decentral.patches.ddp_internals import find_running_ddp
from decentral.patches.foreign_changes import require_attribute

_COPY_METHODS = ("__reduce_ex__", "__deepcopy__")
_HOOK_DICTS = ("_forward_pre_hooks", "_state_dict_pre_hooks", "_load_state_dict_pre_hooks")
_JOIN_METHODS = ("join", "join_hook")  # of DDP; torch's `Join` calls the second
_WITH_KEYWORDS = "_forward_pre_hooks_with_kwargs"


class _Hook:
    """Calls back, without the arguments that torch gives a hook; from compiled code, only within DDP."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __call__(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():  # otherwise the call would become part of the compiled forward pass
            self._callback()
        elif find_running_ddp() is not None:  # the callback refuses that, so it may break the compiled graph
            torch.compiler.disable(self._callback)()  # type: ignore[no-untyped-call]


class _InputHook(_Hook):
    """Calls back with the arguments of a forward pass, unless that is compiled."""

    def __init__(self, callback: Callable[[Iterable[object]], None]) -> None:
        self._see_inputs = callback

    def __call__(self, *given: Any) -> None:
        if not torch.compiler.is_compiling():
            _, positional, named = given
            self._see_inputs((*positional, *named.values()))


def watch_inputs(module: nn.Module, callback: Callable[[Iterable[object]], None]) -> RemovableHandle:
    """Call back with the arguments of each forward pass. The module's `ModuleHooks` must outlast this hook."""
    return module.register_forward_pre_hook(_InputHook(callback), with_kwargs=True)


class ModuleHooks:
    """Calls back before each forward pass, `state_dict` and `load_state_dict` of a module, until `remove` is called.

    `copy.deepcopy` and `torch.save` call the module's `__reduce_ex__`. That method is replaced on this one module by a
    version that leaves the hooks out, so a saved model can be loaded without this package. The same is done for
    `__deepcopy__`, if the module's class has that method.
    """

    def __init__(
        self,
        module: nn.Module,
        on_forward: Callable[[], None],
        on_save: Callable[[], None],
        on_load: Callable[[nn.Module], None],
    ) -> None:
        for name in (*_HOOK_DICTS, _WITH_KEYWORDS):
            require_attribute(module, name, "keep its hooks out of a model's copies")
        self._module = module
        register_save: Any = module.register_state_dict_pre_hook
        register_load: Any = module.register_load_state_dict_pre_hook
        self._handles = [
            # Before all other hooks, among them FSDP's, which gathers the parameters.
            module.register_forward_pre_hook(_Hook(on_forward), prepend=True),
            register_save(_Hook(on_save)),
            register_load(_Hook(partial(on_load, module))),
        ]
        module.__dict__["__reduce_ex__"] = partial(_reduce_without_hooks, module)
        if hasattr(type(module), "__deepcopy__"):  # as with a parametrization, such as `weight_norm`
            module.__dict__["__deepcopy__"] = partial(_copy_without_hooks, module)

    def remove(self) -> None:
        """Remove these hooks, and with the module's last hooks of this kind also the attributes that were added."""
        for handle in self._handles:
            handle.remove()
        if any(map(_is_hook, self._module._forward_pre_hooks.values())):  # the module has another wrapped optimizer
            return
        added = [name for name, value in self._module.__dict__.items() if _is_added(name, value)]
        for name in added:
            del self._module.__dict__[name]


class NoSync:
    """The `no_sync` of a wrapped module. Only `ddp` heeds it: other methods communicate in `optimizer.step()`."""

    is_entered = False

    @classmethod
    def give_to(cls, module: nn.Module) -> "NoSync":
        """Give a module the attribute `no_sync` until its last `ModuleHooks` are removed, and return the attribute.

        A module whose class defines `no_sync` keeps that method; the returned object is then never entered.
        """
        if not hasattr(module, "no_sync"):
            module.__dict__["no_sync"] = cls()
        return module.no_sync if isinstance(module.no_sync, cls) else cls()

    @contextmanager
    def __call__(self) -> Iterator[None]:
        was_entered = self.is_entered
        self.is_entered = True
        try:
            yield
        finally:
            self.is_entered = was_entered


def add_join_refusal(module: nn.Module) -> None:
    """Make DDP's `join()` and `Join([module])` raise an error with advice, until the last `ModuleHooks` are removed.

    A module that has attributes of these names keeps them.
    """
    for name in _JOIN_METHODS:
        if not hasattr(module, name):
            module.__dict__[name] = _refuse_join


def _refuse_join(*_: Any, **__: Any) -> NoReturn:
    raise ConfigError(
        "found DDP's `join()` or `Join` with a model that decentral.wrap returned; for ranks with unequal numbers of "
        "steps, write `with decentral.finish_steps(model):` in its place"
    )


def _reduce_without_hooks(module: nn.Module, protocol: Any) -> Any:
    reduced: Any = type(module).__reduce_ex__(module, protocol)
    if len(reduced) == 2:  # without state, and so without hooks, as a module of torch.compile
        return reduced
    function, arguments, state, *rest = reduced
    if isinstance(state, dict) and "_forward_pre_hooks" in state:
        state = _leave_out_hooks(state)
    return function, arguments, state, *rest


def _copy_without_hooks(module: Any, memo: dict[int, Any]) -> Any:
    attributes = module.__dict__
    module.__dict__ = _leave_out_hooks(module.__dict__)
    try:
        return module.__deepcopy__(memo)
    finally:
        module.__dict__ = attributes


def _leave_out_hooks(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a module's attributes without our hooks, and without the attributes that were added."""
    kept = {name: value for name, value in attributes.items() if not _is_added(name, value)}
    for kind in _HOOK_DICTS:
        kept[kind] = OrderedDict((number, hook) for number, hook in kept[kind].items() if not _is_hook(hook))
    kept[_WITH_KEYWORDS] = OrderedDict(item for item in kept[_WITH_KEYWORDS].items() if item[0] in kept[_HOOK_DICTS[0]])
    return kept


def _is_added(name: str, value: object) -> bool:
    return name in _COPY_METHODS or isinstance(value, NoSync) or value is _refuse_join


def _is_hook(hook: object) -> bool:
    return isinstance(getattr(hook, "hook", hook), _Hook)  # torch wraps the hooks of loads in another object
