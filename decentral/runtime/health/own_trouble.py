"""Recognizes errors that belong to one host: no memory, a full disk, or an interruption by the user.

The same script would not have them on another host, so under `survive` the other nodes go on.
"""

import errno
import os

from decentral.errors import find_memory_error

INTERRUPTION = "was interrupted"
"""What `describe_own_trouble` returns for a KeyboardInterrupt."""
_FULL_DISK = (
    os.strerror(errno.ENOSPC),
    os.strerror(errno.EDQUOT),
    "PytorchStreamWriter failed writing",  # `torch.save` reports a full disk only by this text or the next
    "basic_ios::clear: iostream error",
)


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
