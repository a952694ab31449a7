"""A separate process that hosts the store of a large job, so that rank 0 needs no connection to every other rank.

The process runs this file as a program. It ends when its standard input closes, and so also if rank 0 is killed.
"""

import errno
import signal
import socket
import subprocess
import sys
from collections.abc import MutableMapping
from typing import ClassVar
from weakref import WeakValueDictionary, finalize

_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that are meant for the ranks, but that Slurm sends to all processes."""


class StoreKeeper:
    """Starts the process that hosts the store, and keeps it alive for as long as this object exists.

    Args:
        listener: a listening socket, which the process takes over; ranks can connect before the process is ready. This
            process's copy of the socket is closed.

    Attributes:
        port: the port of the store.
        end: call this to end the process before the object is collected.
    """

    _by_port: ClassVar[MutableMapping[int, "StoreKeeper"]] = WeakValueDictionary()

    def __init__(self, listener: socket.socket) -> None:
        with listener:
            self.port: int = listener.getsockname()[1]
            command = [sys.executable, "-P", __file__, str(listener.fileno()), str(self.port)]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
        self.end = finalize(self, _kill, process)
        self._by_port[self.port] = self
        self.end.atexit = False  # the rank's exit handlers may still need the store

    @classmethod
    def start(cls, listening: str | None, port: int = 0) -> "StoreKeeper | None":
        """Start a keeper, or return the keeper that this process already has at `port`.

        Args:
            listening: the address at which the store listens; None for all addresses.
            port: 0 for any free port.

        Returns:
            The keeper, or None if the port is taken, perhaps by the script's own store.
        """
        running = cls._by_port.get(port)
        if running is not None and running.end.alive:
            return running
        is_dual_stack = listening is None and socket.has_dualstack_ipv6()
        host = listening or ""
        family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
        try:
            listener = socket.create_server(
                (host, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_dual_stack
            )
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return None
        return cls(listener)


def _kill(process: "subprocess.Popen[bytes]") -> None:
    with process:
        process.kill()


def _serve_store(descriptor: int, port: int) -> None:
    """Serve a store on an inherited listening socket until standard input closes. This runs in the keeper's process."""
    for number in _IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    with socket.socket(fileno=socket.dup(descriptor)) as listener:
        host = listener.getsockname()[0]
    host = "localhost" if host in ("::", "0.0.0.0") else host
    _store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
    sys.stdin.read()


if __name__ == "__main__":
    _serve_store(*map(int, sys.argv[1:]))
