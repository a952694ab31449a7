"""Tells whether a TCP connection on loopback comes from this user, for clients that cannot prove a secret."""

import os
import socket
import sys
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")  # a client may connect to 127.0.0.1 with a socket of IPv6
_ESTABLISHED = "01"  # a socket that its process has closed counts as root's
_READINGS = 3  # Linux may skip a row while other sockets open and close


def is_from_own_user(connection: socket.socket) -> bool:
    """Whether a process of this user holds the other end of an accepted connection over IPv4.

    Only Linux tells that, so the result is True on other systems.

    Raises:
        OSError: the connection has been reset.
    """
    client = _format_address(*connection.getpeername())
    server = _format_address(*connection.getsockname())
    for _ in range(_READINGS):
        rows = _read_sockets()
        if not rows:
            return True
        for _, local, remote, state, _, _, _, user, *_ in rows:
            if local.endswith(client) and remote.endswith(server):
                return state == _ESTABLISHED and int(user) == os.geteuid()
    return False


def _read_sockets() -> list[list[str]]:
    rows = []
    for table in _TABLES:
        with suppress(FileNotFoundError):
            rows += [line.split() for line in Path(table).read_text(encoding="ascii").splitlines()[1:]]
    return rows


def _format_address(host: str, port: int) -> str:
    return f"{int.from_bytes(IPv4Address(host).packed, sys.byteorder):08X}:{port:04X}"
