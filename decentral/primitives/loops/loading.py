"""Lets the definitions stand in for the loops of trees and streams, so that their first steps do not wait for numba.

Reading a loop from numba's cache takes half a second, so it is read once the definition has cost about that much.
Compiling takes many seconds, so another process does it and fills the cache. A thread would not do: while it holds the
GIL, each operation of torch waits for milliseconds.
"""

import atexit
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from inspect import getfile
from threading import Lock, get_ident
from typing import Any

CALL_ELEMENTS = 30_000
"""The elements that a sweep's definition processes in the time that the calls of its torch operations take."""
PATIENCE = 8_000_000
"""The elements that a sweep's definition processes while numba is imported. Other work is counted in these too."""


class _NotCachedError(Exception):
    """numba was about to compile."""


class Loader:
    """Loads some loops for this process.

    Args:
        call_loops: a module's function that calls the loops with empty arguments.
        arguments: of that function, which `repr` must preserve.
    """

    def __init__(self, call_loops: Callable[..., None], *arguments: Any) -> None:
        self._call_loops = call_loops
        self._arguments = arguments
        self._is_loaded = False
        self._elements = 0
        self._compiler: subprocess.Popen[bytes] | None = None
        self._lock = Lock()

    def load(self) -> None:
        """Load the loops now, and compile them if the cache lacks them. Call it before a measurement."""
        self._call_loops(*self._arguments)
        self._is_loaded = True

    def is_ready(self, elements: int, calls: int = 1) -> bool:
        """Return whether the loops can run. If not, the definition must process so many elements in so many calls."""
        if self._is_loaded:
            return True
        with self._lock:
            self._elements += elements + calls * CALL_ELEMENTS
            if self._compiler is not None:
                if self._compiler.poll() is not None:
                    self.load()  # compiles only if no folder for the cache is writable
            elif self._elements > PATIENCE or "numba" in sys.modules:
                self._read_cache()
        return self._is_loaded

    def _read_cache(self) -> None:
        # The package first: while another lane imports it, importing a part would find that part half done.
        event = import_module("numba").core.event

        thread = get_ident()

        class Refusal(event.Listener):  # type: ignore[misc, name-defined]
            def on_start(self, _: object) -> None:
                if get_ident() == thread:
                    raise _NotCachedError

            def on_end(self, _: object) -> None:
                pass

        try:
            with event.install_listener("numba:compile", Refusal()):
                self.load()
        except _NotCachedError:
            self._start_compiler()

    def _start_compiler(self) -> None:
        call = (getfile(self._call_loops), self._call_loops.__module__, self._call_loops.__name__, self._arguments)
        paths = [*map(str, sys.path)]
        program = f"import sys; sys.path[:] = {paths!r}; from {__name__} import fill_cache; fill_cache{call!r}"
        silent: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        try:
            self._compiler = subprocess.Popen([sys.executable, "-c", program], **silent)
        except OSError:  # this process may start no other
            self.load()
        else:
            atexit.register(self._compiler.wait)  # handlers run in reverse order
            atexit.register(self._compiler.kill)  # the functions that it has finished stay in the cache


def fill_cache(path: str, module: str, name: str, arguments: tuple[Any, ...]) -> None:
    """Call a module's function that compiles its loops. The ranks of a host take turns, so only the first compiles."""
    with open(path, "rb") as source:
        with suppress(ImportError, OSError):  # Windows and NFS have no such lock
            import fcntl

            fcntl.flock(source, fcntl.LOCK_EX)
        getattr(import_module(module), name)(*arguments)
