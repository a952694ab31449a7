"""Uses torch.optim without importing torch._dynamo, which takes as long as importing torch.

Optimizers import dynamo in their constructor, to exclude themselves from torch.compile, and in each step, to break
compiled graphs. No option turns that off. But as long as nobody has imported dynamo, nothing is compiled, and both can
be left out. If torch changes, optimizers take their ordinary way, and only the time of the import is lost.

`torch.compiler.disable` imports dynamo too, so our own functions are excluded by the private form that waits for their
first call.

Needed by: tests/test_layers.py
Upstream: No report is known. It needs optimizers and a `torch.compiler.disable` that do not import dynamo before
something is compiled.
"""

import sys
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

import torch
from torch.optim import Optimizer

from decentral.patches.foreign_changes import require_attribute

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_CACHE = "__dynamo_disable"
"""Attribute in which torch keeps the version of a function that is excluded from compilation."""


def exclude_from_compilation(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Keep torch.compile out of a hook, which on CPUs it would trace if a compiled function calls `backward`."""
    excluded: Callable[_Arguments, _Result] = require_attribute(torch, "_disable_dynamo", "run its hooks")(function)
    return excluded


def defer_exclusion() -> None:
    """Exclude optimizers' methods from torch.compile only once torch._dynamo is imported.

    This changes torch.optim for the whole process, so only the command line may call this function.
    """
    for method in vars(Optimizer).values():
        function = getattr(method, "__wrapped__", None)
        if function is not None and not hasattr(function, _CACHE):
            setattr(function, _CACHE, _exclude_later(function))


def _exclude_later(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a stand-in that calls the function plainly, and puts torch's version in its place once dynamo is there."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if not hasattr(sys.modules.get("torch._dynamo"), "disable"):  # also while it is being imported
            return function(*args, **kwargs)
        delattr(function, _CACHE)
        disable: Callable[..., Any] = sys.modules["torch._dynamo"].disable
        excluded = disable(function, True, wrapping=False)
        setattr(function, _CACHE, excluded)
        return excluded(*args, **kwargs)

    return call


def take_step(optimizer: Optimizer) -> None:
    """Call `optimizer.step()`. While nothing is compiled, torch's own optimizers step without their decorators."""
    is_torchs_own = type(optimizer).__module__.startswith("torch.optim.")
    is_differentiable = optimizer.defaults.get("differentiable", False)
    if "torch._dynamo" in sys.modules or not is_torchs_own or is_differentiable or _has_hooks(optimizer):
        optimizer.step()
        return
    step: Any = type(optimizer).step
    while hasattr(step, "__wrapped__"):
        step = step.__wrapped__
    with torch.no_grad():
        step(optimizer)


def _has_hooks(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's steps may have hooks, its own or global ones; True if torch hides them."""
    torch_module = sys.modules[Optimizer.__module__]
    return bool(
        getattr(optimizer, "_optimizer_step_pre_hooks", True)
        or getattr(optimizer, "_optimizer_step_post_hooks", True)
        or getattr(torch_module, "_global_optimizer_pre_hooks", True)
        or getattr(torch_module, "_global_optimizer_post_hooks", True)
    )
