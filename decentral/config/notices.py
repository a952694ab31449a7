"""Lines for the user on stderr: what a job does, and warnings."""

import sys
import warnings
from functools import partial
from pathlib import Path
from typing import Any

from decentral.errors import Notice


def print_stderr(line: str) -> None:
    """Print one line on stderr."""
    sys.stderr.write(f"decentral: {line}\n")
    sys.stderr.flush()


def print_warnings() -> None:
    """Print every warning from now on as one line, and only once, even if several seeds or methods raise it."""
    printed: set[str] = set()

    def show(message: Warning | str, category: type[Warning], filename: str, lineno: int, *_: Any) -> None:
        # Python and NumPy warn so of mistakes in the user's code, such as a missing `await` or a division by 0.
        where = f"{Path(filename).name}:{lineno}: " if issubclass(category, RuntimeWarning) else ""
        line = str(message) if issubclass(category, Notice) else f"warning: {where}{message}"
        if line not in printed:
            printed.add(line)
            print_stderr(line)

    warnings.showwarning = partial(show)
