"""Faster imports for commands that load torch."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def import_without_collection() -> Iterator[None]:
    """Exclude the objects of modules imported within the context from garbage collection, now and later.

    torch and its like leave hundreds of thousands of them and no garbage. Searching them takes a fifth of a short run.
    """
    if "torch" in sys.modules:  # the process may have garbage already, which would never be freed
        yield
        return
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()
