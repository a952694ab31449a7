"""Intercepts the calls that a script makes to torch.distributed.

torch has no hook before a collective, and no way to choose what `init_process_group` or `new_group` do. A backend of
our own would see only the groups that name it. So the methods of the class `ProcessGroup` are replaced, and those two
functions in every module that has imported them. `runtime/launch/groups/` decides what runs in their place.

Needed by: tests/runtime/survival/test_guarded_collectives.py
Upstream: https://github.com/pytorch/pytorch/pull/186300, for hooks around collectives; torch 2.13 does not offer them
in Python. For a hook in `init_process_group` and `new_group`, no report is known.
"""

import inspect
import sys
import traceback
from collections.abc import Callable
from typing import Any

from torch.distributed import ProcessGroup, distributed_c10d

from decentral.patches.foreign_changes import require_attribute

Method = Callable[..., Any]

TRANSFERS = ("send", "recv", "recv_anysource")
"""The methods of a process group that involve two ranks only."""
_OPERATION_PREFIXES = (
    *("all", "_allgather", "reduce", "_reduce", "barrier", "broadcast", "gather", "scatter"),
    *TRANSFERS,
)
"""How the names of the methods that communicate begin; versions of torch differ in the rest of these names."""
_BASIC_OPERATIONS = ("allreduce", "allgather", "barrier", "broadcast", *TRANSFERS)


def list_operations() -> list[str]:
    """Return the names of a process group's methods that communicate.

    Raises:
        MissingEnvironmentError: this version of torch names them in another way.
    """
    for name in _BASIC_OPERATIONS:
        require_attribute(ProcessGroup, name, "keep collectives from hanging under `survive`")
    return [name for name in vars(ProcessGroup) if name.startswith(_OPERATION_PREFIXES)]


def replace_operations(wrap: Callable[[str, Method], Method]) -> Callable[[], None]:
    """Replace the communicating methods of all process groups; return a function that restores them.

    Args:
        wrap: is given the name of a method and the method, and returns the replacement.
    """
    originals = {name: vars(ProcessGroup)[name] for name in list_operations()}
    for name in originals:
        setattr(ProcessGroup, name, wrap(name, getattr(ProcessGroup, name)))

    def restore() -> None:
        for name, method in originals.items():
            setattr(ProcessGroup, name, method)

    return restore


def replace_function(name: str, function: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Replace a function of torch.distributed, also in all modules that have imported it under its name."""
    for module in [distributed_c10d, *sys.modules.values()]:
        # Not getattr of the name, which lazy modules answer by imports; and None stands for a blocked import.
        if getattr(module, "__dict__", {}).get(name) == function:
            setattr(module, name, replacement)


def name_running_call(default: str) -> str:
    """Return the name of the function of torch.distributed that the script has called, for the text of an error.

    That is the outermost such function on this thread's stack; if there is none, return `default`.
    """
    codes = [frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe())]
    names = [code.co_name for code in codes if code.co_filename == distributed_c10d.__file__]
    return names[-1] if names else default
