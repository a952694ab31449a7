"""What the operating system grants this process, and settings for as long as it is a rank."""

import ctypes
import os
import resource
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

_SET_PARENT_DEATH_SIGNAL = 1
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_FREES_AT_ONCE = threading.Lock()  # held by the outermost context
_FILES_OF_A_RANK = 30
_FILES_OF_A_LINK = 5
_FILES_ON_MACOS = 10_240  # OPEN_MAX; its hard limit is infinite, which it may refuse, and its soft one is 256
_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None  # loaded here: a fresh child must not load libraries

IS_COMMAND_LINE = threading.Event()
"""Set if this process is the command `decentral`, or one of its ranks, and not a program of the user."""


def count_cores() -> int:
    """Return the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def return_freed_memory() -> None:
    """Give back what glibc keeps of freed tensors below 32 MB; small ones split that, so that it is not used again."""
    if (trim := getattr(_LIBC, "malloc_trim", None)) is not None:
        trim(0)


@contextmanager
def free_at_once() -> Iterator[None]:
    """Within the context, glibc keeps no freed tensors; afterwards as many as it would by itself."""
    if (set_option := getattr(_LIBC, "mallopt", None)) is None or not _FREES_AT_ONCE.acquire(blocking=False):
        yield
        return
    return_freed_memory()
    set_option(_MMAP_THRESHOLD, 1 << 17)
    try:
        yield
    finally:
        return_freed_memory()
        set_option(_MMAP_THRESHOLD, 1 << 25)
        set_option(_TRIM_THRESHOLD, 1 << 26)
        _FREES_AT_ONCE.release()


def raise_file_limit() -> None:
    """Let this process open as many files as its hard limit allows: a rank has several connections to each other."""
    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (most, max(allowed, _FILES_ON_MACOS)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, most))
            return


def warn_of_file_limit(ranks: int, tcp_links: int) -> None:
    """Warn if this process may open too few files for gloo, which then only says that another rank does not answer."""
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    needed = _FILES_OF_A_RANK + ranks + _FILES_OF_A_LINK * tcp_links
    if 0 <= allowed < needed:
        warnings.warn(
            f"this process may open {allowed} files, and {ranks} ranks need about {needed}; raise it (ulimit -Hn)",
            stacklevel=2,
        )


@contextmanager
def use_environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables for the processes that are started within the context."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextmanager
def handle_signals(numbers: Iterable[int], handle: Callable[[int], None]) -> Iterator[None]:
    """Pass some signals to `handle` in place of their handlers. Python allows this in the main thread only."""
    numbers = numbers if threading.current_thread() is threading.main_thread() else ()
    handlers = {number: signal.signal(number, lambda caught, _: handle(caught)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextmanager
def collect_signals(numbers: Iterable[int]) -> Iterator[list[int]]:
    """Put some signals into the yielded list in place of handling them; see `handle_signals`."""
    received: list[int] = []
    with handle_signals(numbers, received.append):
        yield received


def end_with_parent(number: int = signal.SIGTERM) -> None:
    """Have Linux send this process a signal if its parent is killed: otherwise ranks would train on alone."""
    if _LIBC is not None:
        _LIBC.prctl(_SET_PARENT_DEATH_SIGNAL, number)


def bind_to_parent(command: Sequence[str]) -> list[str]:
    """Return a command that becomes the given one, and that Linux kills if its parent is killed."""
    return [sys.executable, "-I", "-S", __file__, *command]


if __name__ == "__main__":  # see `bind_to_parent`; so this file imports the standard library alone
    end_with_parent(signal.SIGKILL)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which the command would inherit
    try:
        os.execvp(sys.argv[1], sys.argv[1:])
    except OSError as error:
        sys.exit(f"decentral: {sys.argv[1]} cannot be started: {error.strerror}")
