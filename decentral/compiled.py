"""Compile plain loops over NumPy arrays with numba.

A first run waits for the compiler, whose time grows with each loop, slice and `view` of a function and of all that it
calls. A function is also compiled anew for each constant that a compiled caller passes, and for read-only arrays.
"""

from collections.abc import Callable
from functools import cache, cached_property, update_wrapper
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar, cast, overload
from zlib import crc32

F = TypeVar("F", bound=Callable[..., Any])


def jit(function: F) -> F:
    """Compile a function to run without the GIL; the result is cached on disk if a cache folder is writable.

    numba is imported when the function is first called, since this takes half a second.
    """
    return cast(F, _CompiledFunction(function))


@overload
def subroutine(function: F) -> F: ...
@overload
def subroutine(**options: Any) -> Callable[[F], F]: ...
def subroutine(function: Any = None, **options: Any) -> Any:
    """Like `jit`, for a function that only compiled ones call. It compiles faster, as it has no entry for Python.

    Args:
        options: of `numba.njit`.
    """
    if function is None:
        return lambda function: _Subroutine(function, options)
    return _Subroutine(function, options)


def import_subroutine(module: str, name: str) -> Any:
    """Stand for a subroutine whose module imports numba, so that it is imported only when a caller is compiled."""
    return _ImportedSubroutine(module, name)


class _ImportedSubroutine:
    def __init__(self, module: str, name: str) -> None:
        self._module = module
        self._name = name

    @property
    def _numba_type_(self) -> Any:
        return getattr(import_module(self._module), self._name)._numba_type_


class _Subroutine:
    """It cannot be called from Python, where a function without an entry would crash the process."""

    def __init__(self, function: Callable[..., Any], options: dict[str, Any]) -> None:
        self._function = function
        self._options = options

    @cached_property
    def _compiled(self) -> Any:
        import numba

        options: dict[str, Any] = {"nogil": True, "no_cfunc_wrapper": True, "no_cpython_wrapper": not callable(self)}
        # A check for division by zero would keep loops from being vectorized. Callers must not pass on their fastmath.
        options |= {"error_model": "numpy", "fastmath": False, **self._options}
        # numba renews a cached function only when its own file changes, and would miss a changed callee or constant.
        # The cache's file is named after the function.
        package = ".".join(self._function.__module__.split(".")[:2])
        self._function.__qualname__ = f"{self._function.__name__}_{_compute_checksum(package):08x}"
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
        super().__init__(function, {})
        update_wrapper(self, function)

    def __call__(self, *args: Any) -> Any:
        return self._compiled(*args)


@cache
def _compute_checksum(package: str) -> int:
    """Return a checksum of the source files of a package, such as `decentral.primitives`."""
    folders = getattr(import_module(package), "__path__", ())
    files = sorted(file for folder in folders for file in Path(folder).rglob("*.py"))
    return crc32(b"".join(file.read_bytes() for file in files))
