"""Gives each host its own cache of Triton. On NFS, hosts that write the same files at once crash now and then."""

import os
import socket
import stat
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir


def use_host_cache() -> None:
    """Set `TRITON_CACHE_DIR` to a folder that no other host writes, unless the variable is set already."""
    if not os.environ.get("TRITON_CACHE_DIR"):
        os.environ["TRITON_CACHE_DIR"] = str(_choose_folder())


def _choose_folder() -> Path:
    """Return a folder among the temporary files; or one in Triton's home, if the user names it or they are unfit."""
    host = socket.gethostname()  # the temporary files may be on a shared file system too
    home = os.environ.get("TRITON_HOME")
    if not home:
        with suppress(OSError):
            folder = Path(gettempdir(), f"decentral-triton-{os.geteuid()}-{host}")
            folder.mkdir(mode=0o700, exist_ok=True)
            if _can_hold_code(folder):
                return folder
    return Path(home or Path.home(), ".triton", "cache", host)


def _can_hold_code(folder: Path) -> bool:
    """Return whether only this user can write to a folder, and libraries can be loaded from it, as Triton does."""
    status = folder.lstat()
    is_private = stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o022
    return is_private and not os.statvfs(folder).f_flag & getattr(os, "ST_NOEXEC", 0)
