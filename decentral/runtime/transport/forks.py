"""Closes a rank's sockets in the processes that it forks, such as the workers of a DataLoader.

A worker outlives a killed rank by seconds. With copies of the rank's sockets, it would hide the death from neighbors.
"""

import os
import socket
from weakref import WeakSet

_SOCKETS: WeakSet[socket.socket] = WeakSet()


def close_in_forks(connection: socket.socket) -> socket.socket:
    """Register a socket to be closed in every process that is forked from now on; return the socket."""
    _SOCKETS.add(connection)
    return connection


def _close_copies() -> None:
    for connection in list(_SOCKETS):
        connection.close()  # not `shutdown`, which would also end the parent's connection


os.register_at_fork(after_in_child=_close_copies)
