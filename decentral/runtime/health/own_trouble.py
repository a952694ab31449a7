"""Errors that are of one host, and that the same script would not have on another."""

import errno
import os

from decentral.errors import find_memory_error

INTERRUPTION = "was interrupted"
_FULL_DISK = (
    os.strerror(errno.ENOSPC),
    os.strerror(errno.EDQUOT),
    "PytorchStreamWriter failed writing",  # these two are all that `torch.save` says of it
    "basic_ios::clear: iostream error",
)


def describe_own_trouble(error: BaseException | None) -> str | None:
    """Say what has happened to a host, as `has a full disk`; None if the error may be the job's."""
    if find_memory_error(error) is not None:
        return "is out of memory"
    seen: set[int] = set()  # an error that is raised again is its own cause
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, KeyboardInterrupt):
            return INTERRUPTION
        if any(sign in str(error) for sign in _FULL_DISK):
            return "has a full disk"
        error = error.__cause__ or error.__context__  # closing a file that could not be written fails too
    return None
