"""A port on loopback for torch's clients, which cannot prove a secret. It serves only the processes of this user."""

import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from decentral.runtime.launch.rendezvous.store_gate import CHUNK_BYTES, is_from_own_user
from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.vital_threads import make_vital

ANSWER_S = 5.0
"""Seconds within which a running store accepts a connection."""


def knows_own_user(host: str) -> bool:
    """Whether the system tells that a connection to this local address comes from this user, as Linux does."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        suppress(OSError),
        socket.create_server((host, 0), family=family) as listener,
        socket.create_connection((host, listener.getsockname()[1]), ANSWER_S),
        listener.accept()[0] as connection,
    ):
        return is_from_own_user(connection)
    return False


def forward(first: socket.socket, second: socket.socket) -> None:
    """Copy bytes between two connections in both directions, until one of them closes."""
    for connection in (first, second):
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    thread = Thread(target=_copy, args=(second, first), name="store relay", daemon=True)
    thread.start()
    _copy(first, second)
    thread.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while chunk := source.recv(CHUNK_BYTES):
            target.sendall(chunk)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Relay:
    """Listens on loopback. On a system that does not tell the user of a connection, it serves all users of the host.

    Args:
        serve: is called with each connection, in a thread of its own. The connection is closed afterwards.
    """

    def __init__(self, serve: Callable[[socket.socket], None]) -> None:
        self._serve = serve
        self._checks_user = knows_own_user(LOOPBACK)
        self._is_closed = False
        self._listener = close_in_forks(socket.create_server((LOOPBACK, 0)))
        self._listener.settimeout(None)
        self.port: int = self._listener.getsockname()[1]
        Thread(target=make_vital(self._accept), name="store relay", daemon=True).start()

    def _accept(self) -> None:
        with self._listener:
            while True:
                try:
                    connection = close_in_forks(self._listener.accept()[0])
                except OSError:
                    if self._is_closed:
                        return
                    raise
                Thread(target=self._admit, args=(connection,), name="store relay", daemon=True).start()

    def _admit(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):  # the client finds its connection closed
            if not self._checks_user or is_from_own_user(connection):
                self._serve(connection)

    def close(self) -> None:
        """Stop listening. Open connections go on."""
        self._is_closed = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
