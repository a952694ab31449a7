"""Runs primitives in main memory as a GPU without Triton does."""

from importlib import import_module
from pkgutil import iter_modules

import pytest

import decentral.primitives
from decentral.primitives.dispatch import PRIMITIVES


def use_definitions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn off all loops, so that torch sees every operation."""
    for module in iter_modules(decentral.primitives.__path__, "decentral.primitives."):
        import_module(module.name)
    for primitive in PRIMITIVES:
        monkeypatch.setattr(primitive, "has_loop", False)
