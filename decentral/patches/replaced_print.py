"""Lets numba load in a script that has replaced the built-in `print`, as many for DDP do to silence all ranks but one.

When numba first compiles, it looks `print` up in the module that defines it, and fails for a local function. It has no
option against that. So a function that it can find stands in meanwhile.

Needed by: tests/patches/test_replaced_print.py
Upstream: No report to numba is known; https://github.com/facebookresearch/d2go/pull/537 met the same failure. It needs
a numba that registers the built-in `print`, whatever has replaced it.
"""

import builtins
import sys
from typing import Any

_replacements: list[Any] = []


def _print(*words: object, **options: Any) -> None:
    _replacements[-1](*words, **options)


def load_numba_despite_print() -> None:
    """Let numba register its functions now, if it could not find the present `print` later."""
    present = builtins.print
    module = sys.modules.get(getattr(present, "__module__", ""))
    if getattr(module, getattr(present, "__name__", ""), None) is present or _replacements:
        return
    _replacements.append(present)
    builtins.print = _print
    try:
        import numba

        numba.njit(lambda: 0)()
    finally:
        builtins.print = present
