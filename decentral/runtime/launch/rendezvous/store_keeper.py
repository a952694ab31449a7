"""A process that only keeps the store of a large job, so that rank 0 has no connection to each other rank.

It runs this file alone, and ends when its input does, so also if rank 0 is killed.
"""

import errno
import signal
import socket
import subprocess
import sys
from collections.abc import MutableMapping
from typing import ClassVar
from weakref import WeakValueDictionary, finalize

_FOR_RANKS = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2  # Slurm sends them to all processes


class StoreKeeper:
    """Starts the process.

    Args:
        listener: at which ranks can connect at once; it is closed here.

    Attributes:
        end: ends it, as the end of the last reference to this does.
    """

    _by_port: ClassVar[MutableMapping[int, "StoreKeeper"]] = WeakValueDictionary()

    def __init__(self, listener: socket.socket) -> None:
        with listener:
            self.port: int = listener.getsockname()[1]
            command = [sys.executable, "-P", __file__, str(listener.fileno()), str(self.port)]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
        self.end = finalize(self, _end, process)
        self._by_port[self.port] = self
        self.end.atexit = False  # the rank may still need the store then

    @classmethod
    def start(cls, listening: str | None, port: int = 0) -> "StoreKeeper | None":
        """Start it at an address, or at all; return None if the port is taken, perhaps by the script's own store."""
        if (running := cls._by_port.get(port)) is not None and running.end.alive:
            return running
        is_dual = listening is None and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in (listening or "") else socket.AF_INET
        try:
            address = listening or "", port
            return cls(socket.create_server(address, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_dual))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return None


def _end(process: "subprocess.Popen[bytes]") -> None:
    with process:
        process.kill()


def _keep(descriptor: int, port: int) -> None:
    for number in _FOR_RANKS:
        signal.signal(number, signal.SIG_IGN)
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    with socket.socket(fileno=socket.dup(descriptor)) as listener:
        host = listener.getsockname()[0]
    host = "localhost" if host in ("::", "0.0.0.0") else host
    _store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
    sys.stdin.read()


if __name__ == "__main__":
    _keep(*map(int, sys.argv[1:]))
