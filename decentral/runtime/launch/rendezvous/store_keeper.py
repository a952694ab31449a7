"""A separate process that hosts the store of a large job, so that rank 0 needs no connection to every other rank.

The process runs this file as a program. It ends when its standard input closes, and so also if rank 0 is killed.
"""

import signal
import socket
import subprocess
import sys
from collections.abc import Callable, MutableMapping
from typing import ClassVar
from weakref import WeakValueDictionary, finalize

_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that are meant for the ranks, but that Slurm sends to all processes."""


class StoreKeeper:
    """Starts the process that hosts the store, and keeps it alive for as long as this object exists.

    Args:
        listener: a listening socket, which the process takes over; ranks can connect before the process is ready. This
            process's copy of the socket is closed.
        host: the address at which the process reaches the store's gate.
        on_end: called when the process has ended.

    Attributes:
        port: the port of the store.
        end: call this to end the process before the object is collected.
    """

    by_port: ClassVar[MutableMapping[int, "StoreKeeper"]] = WeakValueDictionary()

    def __init__(self, listener: socket.socket, host: str, on_end: Callable[[], None]) -> None:
        with listener:
            self.port: int = listener.getsockname()[1]
            command = [sys.executable, "-P", __file__, str(listener.fileno()), host, str(self.port)]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
        self.end = finalize(self, _kill, process, on_end)
        self.by_port[self.port] = self
        self.end.atexit = False  # the rank's exit handlers may still need the store


def _kill(process: "subprocess.Popen[bytes]", on_end: Callable[[], None]) -> None:
    with process:
        process.kill()
    on_end()


def _serve_store(descriptor: int, host: str, port: int) -> None:
    """Serve a store on an inherited listening socket until standard input closes. This runs in the keeper's process."""
    for number in _IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    _store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
    sys.stdin.read()


if __name__ == "__main__":
    _serve_store(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
