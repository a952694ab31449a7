"""Extends the default planners of `torch.distributed.checkpoint`, for the whole process.

The planners assume that all ranks have the same value under one name, which is false for the models of different
nodes. torch's public way is a subclass that is passed to each `save` and `load`. But a script that was written for DDP
names no planner, and neither a tensor nor a process can choose another default.

Needed by: tests/integrations/loop/state/test_distributed_checkpoint.py
Upstream: https://github.com/pytorch/pytorch/issues/146566, which asks for tensors that differ between ranks under one
key.
"""

from collections.abc import Callable
from functools import wraps
from importlib import import_module
from threading import Lock
from typing import Any, NamedTuple

from decentral.patches.foreign_changes import require_attribute, warn_of_change

Extension = Callable[..., Any]
"""Runs in place of a method, as `extension(context, original_method, self, *arguments, **keywords)`."""

_PURPOSE = "keep the nodes apart in a distributed checkpoint"
_lock = Lock()
_is_extended = False


class PlannerExtensions(NamedTuple):
    """An extension for each method that is replaced."""

    set_up_saving: Extension  # DefaultSavePlanner.set_up_planner
    plan_local_writes: Extension  # DefaultSavePlanner.create_local_plan
    plan_global_writes: Extension  # DefaultSavePlanner.create_global_plan
    look_up_value: Extension  # DefaultSavePlanner.lookup_object
    save_in_other_process: Extension  # `execute_save` of the executor of AsyncCheckpointerType.PROCESS
    plan_reads: Extension  # DefaultLoadPlanner.create_local_plan


def install_extensions(extensions: PlannerExtensions, find_context: Callable[[], object | None]) -> None:
    """Replace the methods of torch's planners. Only the first call has an effect; it imports the planners.

    Args:
        find_context: returns the first argument of an extension; or None, and torch's method then runs unchanged.

    Raises:
        MissingEnvironmentError: this version of torch lacks one of the methods. None is replaced then.
    """
    global _is_extended
    with _lock:
        if _is_extended:
            return
        methods = _list_methods(extensions)
        originals = [require_attribute(kind, name, _PURPOSE) for kind, name in methods]
        for ((kind, name), extension), original in zip(methods.items(), originals, strict=True):
            setattr(kind, name, _extend(original, extension, find_context))
        _is_extended = True


def _list_methods(extensions: PlannerExtensions) -> dict[tuple[type, str], Extension]:
    """Return the extensions by the class and the name of the methods that they replace."""
    planners = import_module("torch.distributed.checkpoint.default_planner")
    executors = import_module("torch.distributed.checkpoint._async_process_executor")
    executor = require_attribute(executors, "_ProcessBasedAsyncCheckpointExecutor", _PURPOSE)
    return {
        (planners.DefaultSavePlanner, "set_up_planner"): extensions.set_up_saving,
        (planners.DefaultSavePlanner, "create_local_plan"): extensions.plan_local_writes,
        (planners.DefaultSavePlanner, "create_global_plan"): extensions.plan_global_writes,
        (planners.DefaultSavePlanner, "lookup_object"): extensions.look_up_value,
        (executor, "execute_save"): extensions.save_in_other_process,
        (planners.DefaultLoadPlanner, "create_local_plan"): extensions.plan_reads,
    }


def _extend(
    original: Callable[..., Any], extension: Extension, find_context: Callable[[], object | None]
) -> Callable[..., Any]:
    @wraps(original)
    def method(self: Any, *arguments: Any, **keywords: Any) -> Any:
        context = find_context()
        if context is None:
            return original(self, *arguments, **keywords)
        return extension(context, original, self, *arguments, **keywords)

    return method


def disable_plan_caching(planner: Any) -> None:
    """Make a save planner plan each save anew. Publicly, only the planner's constructor can choose that."""
    if not hasattr(planner, "_enable_plan_caching"):
        warn_of_change("DefaultSavePlanner._enable_plan_caching", "a planner that caches plans may mix up the nodes")
    planner._enable_plan_caching = False
