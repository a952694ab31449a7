"""The barrier of a `SharedMemoryGroup`: ranks on one host count their arrivals in shared memory.

A rank that must wait watches the counts for a short while, and then sleeps, which leaves its core to ranks that
compute. The rank that arrives last wakes each sleeper by one byte on a Unix socket. The kernel closes the sockets of a
process that ends, which wakes the sleepers too: they read no byte, and so know that a rank is gone.
"""

import select
import socket
from collections.abc import Mapping
from contextlib import suppress
from threading import Lock
from time import monotonic

import numpy as np
from torch import Tensor

from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError
from decentral.runtime.transport.media.active_waiting import wait_actively

ROW_BYTES = 64
"""Bytes that the barrier needs for each rank: a line of the processor's cache."""
_LONGEST_SLEEP_S = 1.0
_WAKE = b"\1"


class Barrier:
    """One rank's end of a barrier that can be passed any number of times.

    Args:
        rank: number of this rank.
        connections: connected SEQPACKET Unix socket to each other rank.
        memory: `(ranks * ROW_BYTES,)` uint8, zeros at first, which all ranks share.
    """

    def __init__(self, rank: int, connections: Mapping[int, socket.socket], memory: Tensor) -> None:
        rows = memory.numpy().view(np.int64).reshape(len(connections) + 1, -1)
        self._arrived = rows[:, 0]  # by rank, the number of the last barrier at which it has arrived
        self._asleep = rows[:, 1]  # by rank, whether it must be woken
        self._sizes = (rows[:, 2], rows[:, 3])  # by rank, its `nbytes` at even and at odd barriers
        self._rank = rank
        self._number = 0  # of the present barrier
        self._fence = Lock()
        self._connections = connections
        self._by_file = {connection.fileno(): connection for connection in connections.values()}
        self._poll = select.poll()
        for file, connection in self._by_file.items():
            connection.setblocking(False)
            self._poll.register(file, select.POLLIN)

    def wait(self, nbytes: int, deadline: float) -> None:
        """Wait until all ranks have arrived; what they wrote before may then be read.

        Args:
            nbytes: bytes of the vector that the ranks work on, the same on all of them.
            deadline: by `time.monotonic`.

        Raises:
            BrokenLinkError: a rank is gone, did not arrive in time, or works on a vector of another size.
        """
        self._number += 1
        sizes = self._sizes[self._number % 2]  # a rank that is one barrier ahead writes the other column
        sizes[self._rank] = nbytes
        self._order_memory()
        self._arrived[self._rank] = self._number
        self._order_memory()
        if self._have_all_arrived():
            self._wake_others()
        elif not wait_actively(self._have_all_arrived):
            self._sleep(deadline)
        self._order_memory()
        if (sizes != nbytes).any():
            listed = ", ".join(map(str, sizes.tolist()))
            raise BrokenLinkError(f"ranks have vectors of {listed} bytes; required: the same size on all ranks")

    def _have_all_arrived(self) -> bool:
        return bool(self._arrived.min() >= self._number)

    def _order_memory(self) -> None:
        """Act as a memory fence; without one, other ranks see writes in another order on some processors.

        Python has no fence, so a lock is taken twice: its release and the acquisition after it keep that order.
        """
        for _ in range(2):
            with self._fence:
                pass

    def _wake_others(self) -> None:
        for other, is_asleep in enumerate(self._asleep.tolist()):
            if is_asleep:
                with suppress(OSError):  # it has ended since, or has notifications left that will wake it
                    self._connections[other].send(_WAKE)

    def _sleep(self, deadline: float) -> None:
        """Wait for a notification of the rank that arrives last."""
        while not self._have_all_arrived():
            self._asleep[self._rank] = 1
            self._order_memory()
            # The last rank may have arrived before it could see the flag, and then sends no notification.
            if not self._have_all_arrived():
                self._wait_for_notification(deadline)
            self._asleep[self._rank] = 0

    def _wait_for_notification(self, deadline: float) -> None:
        left_s = deadline - monotonic()
        if left_s <= 0:
            raise BrokenLinkError(NO_ANSWER)
        woken = self._poll.poll(1e3 * min(left_s, _LONGEST_SLEEP_S))
        ended = [file for file, _ in woken if not self._read_notification(self._by_file[file])]
        # If another thread has closed a connection, the poll may have watched a new file with the same number.
        is_closed = any(connection.fileno() < 0 for connection in self._connections.values())
        if (ended or is_closed) and not self._have_all_arrived():
            raise BrokenLinkError(CLOSED)

    @staticmethod
    def _read_notification(connection: socket.socket) -> bool:
        """Read what woke this rank; return False if the other rank has ended."""
        while True:
            try:
                return bool(connection.recv(len(_WAKE)))
            except ConnectionResetError:
                continue  # raised once if the other rank ended before it read all
            except BlockingIOError:
                return True
            except OSError:  # closed by another thread of this rank
                return False

    def close(self) -> None:
        """Close the connections, which ends the waits of the other ranks, and of another thread of this one."""
        for connection in self._connections.values():
            with suppress(OSError):  # the other rank may be gone
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()
        # Copies, so that the shared memory is unmapped although another thread may still look at these.
        self._arrived = self._arrived.copy()
        self._asleep = self._asleep.copy()
        self._sizes = (self._sizes[0].copy(), self._sizes[1].copy())
