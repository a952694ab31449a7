"""Finds the objects of a class, for which Python has nothing but the garbage collector's references.

Needed by: tests/integrations/loop/steps/test_step_loop.py
Upstream: No report is known. It ends with its two users, `schedulers.py` and `ddp_internals.py`.
"""

import gc
from typing import TypeVar

Instance = TypeVar("Instance")


def find_instances(base: type[Instance], *, includes_frozen: bool = False) -> list[Instance]:
    """Return the objects of a class and its subclasses.

    Args:
        includes_frozen: also those from before a `gc.freeze()`. If there was one, all objects are frozen afterwards.
    """
    thaws = includes_frozen and gc.get_freeze_count() > 0
    if thaws:
        gc.unfreeze()
    # Each object refers to its class. A list of all objects would also hold the tuples that other threads are
    # building, which makes CPython raise SystemError there.
    referrers = gc.get_referrers(*_list_subclasses(base))
    if thaws:
        gc.freeze()
    return [candidate for candidate in referrers if issubclass(type(candidate), base)]


def _list_subclasses(base: type) -> list[type]:
    """Return a class and all classes that derive from it."""
    children: list[type] = base.__subclasses__()
    return [base, *(subclass for child in children for subclass in _list_subclasses(child))]
