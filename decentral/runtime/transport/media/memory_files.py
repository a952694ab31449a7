"""Anonymous files in memory (memfd), through which the ranks of a host share memory.

One rank creates a file and sends its descriptor over a Unix socket, and the others map it. The file is sealed: the
kernel refuses to change its size. Otherwise its owner could shrink it, and reading past its end would kill the reader.

The Pythons of conda and uv were built against old headers. They lack `os.memfd_create` and the names of its flags and
seals, although the kernel and the C library that they run on have them. So the C library is called, with Linux's own
numbers, which are the same on all processors.
"""

import ctypes
import fcntl
import os
import socket
import sys
from uuid import uuid4

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4
_SEALS = _F_SEAL_SHRINK | _F_SEAL_GROW
_LIBC = ctypes.CDLL(None, use_errno=True)


def create_shared_file(name: str, size: int) -> int:
    """Create a sealed file of `size` zero bytes in memory, and return its descriptor, which the caller must close.

    The name is only a label in /proc. It need not be unique, and the file cannot be opened by it.
    """
    file: int = _LIBC.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        os.ftruncate(file, size)
        fcntl.fcntl(file, _F_ADD_SEALS, _SEALS)
    except OSError:
        os.close(file)
        raise
    return file


def has_fixed_size(file: int, size: int) -> bool:
    """Return whether a memory file has `size` bytes, and is sealed so that no process can change its size."""
    is_sealed = fcntl.fcntl(file, _F_GET_SEALS) & _SEALS == _SEALS
    return is_sealed and os.fstat(file).st_size == size


def find_sharing_obstacle() -> str | None:
    """Try to create a memory file, and a socket that could pass it on. Return why that fails, or None if it works."""
    if sys.platform != "linux":
        return "this system is not Linux"
    try:
        os.close(create_shared_file("decentral-trial", 1))
    except (AttributeError, OSError) as error:
        return f"memfd_create fails ({error})"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as trial:
            trial.bind(f"\0decentral-{uuid4().hex}")
    except OSError as error:
        return f"there are no Unix sockets with packets and abstract names ({error})"
    return None
