"""Compile plain loops over NumPy arrays with numba.

A first run waits for the compiler, whose time grows with each loop, slice and `view` of a function and of all that it
calls. A function is also compiled anew for each constant that a compiled caller passes, and for read-only arrays.
"""

from collections.abc import Callable
from functools import cached_property, update_wrapper
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def jit(function: F) -> F:
    """Compile a function to run without the GIL; the result is cached on disk if a cache folder is writable.

    numba is imported when the function is first called, since this takes half a second.
    """
    return cast(F, _CompiledFunction(function))


def subroutine(function: F) -> F:
    """Like `jit`, for a function that only compiled ones call. It compiles faster, as it has no entry for Python."""
    return cast(F, _Subroutine(function))


class _Subroutine:
    """It cannot be called from Python, where a function without an entry would crash the process."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    @cached_property
    def _compiled(self) -> Any:
        import numba

        options = {"nogil": True, "no_cfunc_wrapper": True, "no_cpython_wrapper": not callable(self)}
        try:
            return numba.njit(cache=True, **options)(self._function)
        except RuntimeError:  # no writable cache folder
            return numba.njit(**options)(self._function)

    @property
    def _numba_type_(self) -> Any:
        """Type by which other compiled functions call this one."""
        import numba

        return numba.typeof(self._compiled)


class _CompiledFunction(_Subroutine):
    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        update_wrapper(self, function)

    def __call__(self, *args: Any) -> Any:
        return self._compiled(*args)
