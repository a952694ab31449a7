"""Recognizes errors that belong to one host: no memory, a full disk, a killed worker, or an interruption by the user.

The same script would not have them on another host, so under `survive` the other nodes go on.
"""

import errno
import os
import re
import traceback

from decentral.errors import find_memory_error

INTERRUPTION = "was interrupted"
"""What `describe_own_trouble` returns for a KeyboardInterrupt."""
_FULL_DISK = (
    os.strerror(errno.ENOSPC),
    os.strerror(errno.EDQUOT),
    "PytorchStreamWriter failed writing",  # `torch.save` reports a full disk only by this text or the next
    "basic_ios::clear: iostream error",
)
_KILLED_WORKER = re.compile(r"DataLoader worker \(pid.*\) (is killed by signal|exited unexpectedly)")


def describe_own_trouble(error: BaseException | None) -> str | None:
    """Return the host's trouble behind an error, such as `has a full disk`; None if the error may be the job's."""
    if find_memory_error(error) is not None:
        return "is out of memory"
    seen: set[int] = set()  # an error that is raised again is its own cause
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, KeyboardInterrupt):
            return INTERRUPTION
        if any(text in str(error) for text in _FULL_DISK):
            return "has a full disk"
        error = error.__cause__ or error.__context__  # closing a file that could not be written fails too
    return None


def is_killed_worker(error: BaseException | None) -> bool:
    """Whether an error says that a process of a DataLoader was killed, as the kernel does when memory runs out."""
    return isinstance(error, RuntimeError) and _KILLED_WORKER.search(str(error)) is not None


def summarize_error(error: BaseException) -> str:
    """Return the first line of an error's message; or the last, if the message quotes another process's traceback."""
    lines = traceback.format_exception_only(error)[-1].strip().splitlines()
    return (lines[-1] if any("Traceback" in line for line in lines) else lines[0]).rstrip(". ")
