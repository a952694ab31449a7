"""How a stored tree names the class of a dataclass or a named tuple, and how that class is found again.

This package's classes are stored without their module, so that they can move. They must stay within
`HOLD_STATE_CLASSES`. If such a class is renamed, its old name must be mapped in `config/stored_names.py`, or earlier
checkpoints no longer load.

A tree is the plain data that `packing.py` makes of a method's State for a checkpoint; `unpacking.py` reads it.
"""

import sys
from typing import Any

from decentral.config.stored_names import rename

PACKAGE = "decentral"
HOLD_STATE_CLASSES = (
    "decentral.algorithms.",
    "decentral.compression.trees.memory",
    "decentral.interface.",
    "decentral.runtime.simulator.",
    "decentral.experiment.loops.asynchronous_evaluation",
    "decentral.experiment.loops.segments",
)
"""Prefixes of the modules in which this package's classes of a State are searched.

No two classes in these modules may have the same name; a test checks that.
"""


def name_class(kind: type) -> tuple[str, str]:
    """Return the module and the name under which a class is stored. All of this package counts as one module."""
    module = PACKAGE if is_in_package(kind.__module__) else kind.__module__
    return module, kind.__qualname__


def is_in_package(module: str) -> bool:
    """Return whether the name of a module is `decentral` or lies below it."""
    return module.partition(".")[0] == PACKAGE


def find_class(module: str, qualified: str, fresh: object) -> type:
    """Return the class that was stored under a module and a qualified name.

    Only modules that are already imported are searched: reading a file must never cause an import.

    Args:
        fresh: the value at this place in a new State. Its class is taken if it has the stored name.

    Raises:
        ValueError: there is no such class.
    """
    if name_class(type(fresh)) == (module, qualified):
        return type(fresh)
    searched = [module]
    if is_in_package(module):  # release 0.1 wrote the module's full name
        qualified = rename(module, qualified)
        searched = [name for name in list(sys.modules) if name.startswith(HOLD_STATE_CLASSES)]
    for name in searched:
        candidate: Any = sys.modules.get(name)
        for part in qualified.split("."):
            candidate = getattr(candidate, part, None)
        if isinstance(candidate, type):
            return candidate
    raise ValueError(f"no class {qualified} in {module}")
