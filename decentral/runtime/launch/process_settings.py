"""Limits and settings of this process in the operating system: cores, memory, open files, variables and signals.

`bind_to_parent` also runs this file as a program, so it may import only the standard library.
"""

import ctypes
import os
import resource
import signal
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

_SET_PARENT_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG of prctl
_TRIM_THRESHOLD = -1  # M_TRIM_THRESHOLD of mallopt
_MMAP_THRESHOLD = -3  # M_MMAP_THRESHOLD of mallopt
_LARGEST_TRIM_BYTES = 1 << 26  # to which glibc raises the first by itself, and the second to half of it
_FREES_AT_ONCE = threading.Lock()  # held by the outermost `free_at_once`
_FILES_OF_A_RANK = 30
_FILES_OF_A_LINK = 5
_FILES_ON_MACOS = 10_240  # OPEN_MAX. macOS has a soft limit of 256, and may refuse to raise it to its infinite hard one
_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None  # loaded here: a fresh child must not load libraries

CHECKPOINT_S = 110
"""Seconds that an experiment's ranks have for a checkpoint after SIGTERM. Job scripts ask Slurm for 120."""
STOP_S = 15.0
"""Seconds in which an interrupted command has to end."""
IS_COMMAND_LINE = threading.Event()
"""Set if this process is the command `decentral`, or one of its ranks, and not a program of the user."""


def count_cores() -> int:
    """Return the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def return_freed_memory() -> None:
    """Make glibc return freed memory to the operating system; do nothing with other C libraries.

    glibc keeps the memory of freed tensors below 32 MB. Small allocations then split that memory, so that later tensors
    cannot reuse it.
    """
    if (trim := getattr(_LIBC, "malloc_trim", None)) is not None:
        trim(0)


@contextmanager
def free_at_once() -> Iterator[None]:
    """Within the context, make glibc return the memory of each freed tensor to the operating system at once.

    Afterwards glibc keeps as much freed memory as it would by itself. A nested context does nothing.
    """
    set_option = getattr(_LIBC, "mallopt", None)
    if set_option is None or not _FREES_AT_ONCE.acquire(blocking=False):
        yield
        return
    return_freed_memory()
    set_option(_MMAP_THRESHOLD, 1 << 17)  # blocks from 128 KiB on are mapped separately, and unmapped when freed
    try:
        yield
    finally:
        return_freed_memory()
        _set_thresholds(_LARGEST_TRIM_BYTES)
        _FREES_AT_ONCE.release()


def keep_freed_memory(nbytes: int) -> None:
    """Let glibc keep so much freed memory for reuse. Each page that it returns costs a fault at its next use."""
    if nbytes > _LARGEST_TRIM_BYTES and not _FREES_AT_ONCE.locked():
        _set_thresholds(min(nbytes, 2**31 - 1))


def _set_thresholds(trim_bytes: int) -> None:
    if (set_option := getattr(_LIBC, "mallopt", None)) is not None:
        set_option(_MMAP_THRESHOLD, _LARGEST_TRIM_BYTES // 2)
        set_option(_TRIM_THRESHOLD, trim_bytes)


def raise_file_limit() -> None:
    """Raise the limit on open files as far as allowed, since a rank may have several connections to each other rank."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, max(soft_limit, _FILES_ON_MACOS)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            return


def warn_of_file_limit(ranks: int, tcp_links: int) -> None:
    """Warn if this process may open too few files for its connections.

    Without the warning, the user would see only gloo's error that another rank does not answer.
    """
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    needed = _FILES_OF_A_RANK + ranks + _FILES_OF_A_LINK * tcp_links
    if 0 <= allowed < needed:
        warnings.warn(
            f"this process may open {allowed} files, but {ranks} ranks need about {needed}; raise the limit (ulimit "
            "-Hn)",
            stacklevel=2,
        )


@contextmanager
def use_environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables within the context, also for child processes, and restore the old values afterwards."""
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
    """Within the context, call `handle` with the number of each of these signals in place of its usual handler.

    Outside the main thread this does nothing, since Python lets only the main thread set handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        numbers = ()
    previous_handlers = {number: signal.signal(number, lambda caught, _: handle(caught)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def collect_signals(numbers: Iterable[int]) -> Iterator[list[int]]:
    """Within the context, append these signals to the yielded list in place of handling them; see `handle_signals`."""
    received: list[int] = []
    with handle_signals(numbers, received.append):
        yield received


def end_with_parent(number: int = signal.SIGTERM) -> None:
    """Have Linux send this process a signal if its parent is killed: otherwise ranks would train on alone."""
    if _LIBC is not None:
        _LIBC.prctl(_SET_PARENT_DEATH_SIGNAL, number)


def bind_to_parent(command: Sequence[str]) -> list[str]:
    """Wrap a command so that Linux kills its process when the parent process dies.

    The returned command runs this file, which calls `end_with_parent` and then replaces itself by `command`.
    """
    return [sys.executable, "-I", "-S", __file__, *command]


def interrupt_sessions(processes: "Sequence[subprocess.Popen[Any]]") -> None:
    """Interrupt commands that lead sessions of their own as Ctrl-C does, and kill those that do not end."""
    for process in processes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
    for process in processes:
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


if __name__ == "__main__":  # started by the command that `bind_to_parent` returns
    end_with_parent(signal.SIGKILL)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which the command would inherit
    try:
        os.execvp(sys.argv[1], sys.argv[1:])
    except OSError as error:
        sys.exit(f"decentral: {sys.argv[1]} cannot be started: {error.strerror}")
