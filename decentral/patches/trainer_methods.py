"""Runs our code around the methods of one object, such as a Trainer of transformers or an Accelerator.

A script gives decentral a trainer that exists already, often of a subclass from another package, so decentral cannot
extend the class. And a trainer's callbacks cannot enclose an evaluation, a save or a load. So the methods are replaced
on that one object; several of them are private. Other objects of the class stay as they are.

Needed by: tests/integrations/trainers/test_trainers.py
Upstream: No report is known. It needs callbacks both before and after a trainer's evaluations, saves and loads.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial, wraps
from typing import Any

from decentral.patches.foreign_changes import require_attribute


def get_method(owner: object, name: str) -> Any:
    """Return a method of a trainer's object; raises MissingEnvironmentError if this version has no such method."""
    return require_attribute(owner, name, "train with gossip in place of DDP")


def wrap_method(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of one object by `wrapper`, which is given the original method and then the call's arguments."""
    setattr(owner, name, partial(wrapper, get_method(owner, name)))


def run_within(owner: object, name: str, context: Callable[..., AbstractContextManager[Any]]) -> None:
    """Make a method of one object run within the context manager that `context` returns for the call's arguments."""
    method = get_method(owner, name)

    @wraps(method)
    def run(*positional: Any, **named: Any) -> Any:
        with context(*positional, **named):
            return method(*positional, **named)

    setattr(owner, name, run)
