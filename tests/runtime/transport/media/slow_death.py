"""Lets a process send slowly, and kills it in the middle of a message."""

import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from threading import Thread

_SO_MAX_PACING_RATE = 47
_BYTES_ACKED = slice(120, 128)  # of Linux's tcp_info
_BYTES_PER_S = 1_000_000


def list_connections() -> list[socket.socket]:
    """Return a further handle of each TCP connection of this process."""
    connections = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if Path(f"/proc/self/fd/{descriptor}").is_socket():
                with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
                    connection.getpeername()  # which a listener has not
                    count_sent_bytes(connection)  # which only TCP can
                    connections.append(socket.socket(fileno=connection.detach()))  # `dup` would make it block
    return connections


def count_sent_bytes(connection: socket.socket) -> int:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
    return int.from_bytes(info[_BYTES_ACKED], sys.byteorder)


def die_while_sending(after_bytes: int) -> None:
    """Slow down the present connections, and have this process killed once one of them has carried so much more."""
    connections = list_connections()
    for connection in connections:
        connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, _BYTES_PER_S)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)  # which the kernel sends after the death
    limits = {connection: count_sent_bytes(connection) + after_bytes for connection in connections}

    def watch() -> None:
        while all(count_sent_bytes(connection) < limit for connection, limit in limits.items()):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)

    Thread(target=watch, daemon=True).start()
