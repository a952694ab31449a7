"""What conda's and uv's Pythons and macOS lack, taken away from this Python. No import of decentral or torch."""

import errno
import fcntl
import mmap
import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest

ABSENT_IN_CONDA = ("memfd_", "MFD_", "F_SEAL_", "F_ADD_SEALS", "F_GET_SEALS", "pidfd_", "P_PIDFD", "copy_file_range")
"""Beginnings of the names that conda-forge's Python 3.11 for Linux does not have."""
ABSENT_IN_MACOS = (*ABSENT_IN_CONDA, "MAP_POPULATE", "sched_getaffinity", "sched_setaffinity", "eventfd", "SO_PEERCRED")


class MacSocket(socket.socket):
    """A socket whose Unix family has neither packets nor abstract names."""

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        if family == socket.AF_UNIX and type == socket.SOCK_SEQPACKET:
            raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
        super().__init__(family, type, proto, fileno)

    def bind(self, address: Any) -> None:
        if self.family == socket.AF_UNIX and os.fsencode(address).startswith(b"\0"):
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        super().bind(address)


def remove_names(patch: pytest.MonkeyPatch, beginnings: tuple[str, ...]) -> None:
    for module in (fcntl, mmap, os, signal, socket):
        for name in [name for name in vars(module) if name.startswith(beginnings)]:
            patch.delattr(module, name)


def imitate_conda(patch: pytest.MonkeyPatch) -> None:
    remove_names(patch, ABSENT_IN_CONDA)


def imitate_macos(patch: pytest.MonkeyPatch) -> None:
    remove_names(patch, ABSENT_IN_MACOS)
    patch.setattr(socket, "socket", MacSocket)


def imitate_in_children(imitate: Any, folder: Path) -> dict[str, str]:
    """Return variables with which every Python process first calls one of the functions above."""
    (folder / "site").mkdir()
    (folder / "site" / "sitecustomize.py").write_text(
        f"import pytest\nfrom {__name__} import {imitate.__name__}\n{imitate.__name__}(pytest.MonkeyPatch())\n"
    )
    return {"PYTHONPATH": os.pathsep.join(map(str, (folder / "site", Path(__file__).parents[2])))}
