"""Modules that tests write for one run: the next test may give its own the same name."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def forget_modules_of(folder: Path) -> Iterator[None]:
    """Remove the modules imported from a folder within the context, at its end."""
    before = sys.modules.copy()
    yield
    for name, module in sys.modules.copy().items():
        if module is not before.get(name) and (getattr(module, "__file__", None) or "").startswith(f"{folder}/"):
            del sys.modules[name]
