"""Pushes over MPI between two ranks of one host: the sender writes into memory of the receiver's, which both share.

MPI moves a message only while both ends call it, which takes time of the receiver's threads. With a window only the
sender works: a push has arrived when `write` returns, whatever the receiver does. The module
`launch.benchmarks.mpi_windows_seconds` measures the difference.

Each direction of an edge is a triple buffer: three slots and a word. The sender owns one slot, to write; the receiver
owns one, to read. The word holds the number of the third slot, and a flag that is set while that slot is unread. An end
that is done with its slot swaps it for the third atomically, so no half-written frame is read and no end waits.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from shutil import disk_usage
from time import perf_counter_ns
from typing import Any, NamedTuple

import numpy as np
import torch
from rich.filesize import decimal
from torch import Tensor

from decentral.errors import MissingEnvironmentError
from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import Header, payload_views, write_frame

_MEMORY = Path("/dev/shm")
"""Where Open MPI keeps its windows."""
_PAGE_BYTES = 1 << 12
_PREFIX_BYTES = 64
"""Bytes of a slot before the frame, which contain the time of writing, by the host's clock."""
_FRESH = 4
"""Flag in the word, beside a slot's number: the slot's content is unread."""
_SLOT_NUMBER = 3
"""Mask of the slot's number in the word."""


class WindowFrame(NamedTuple):
    """A frame received through a window, valid until the next `take`, and the seconds since it was written."""

    frame: Tensor  # (bytes,) uint8, as long as frames can be
    age_s: float


class _End(NamedTuple):
    """Memory into which one rank receives."""

    word: Any  # (1,) int64
    slots: Tensor  # (3, bytes) uint8


def _slot_bytes(largest: int) -> int:
    """Return the bytes of a slot for frames of up to `largest` bytes, in whole pages."""
    return -(-(_PREFIX_BYTES + largest) // _PAGE_BYTES) * _PAGE_BYTES


class Window:
    """Shared memory of one edge, in both directions, for frames of up to `largest` bytes.

    Both ranks create it at about the same time; `pair` is a communicator of the two.
    """

    def __init__(self, mpi: Any, pair: Any, largest: int) -> None:
        self.largest = largest
        self._mpi = mpi
        self._pair = pair
        self._rank = pair.rank
        self._slot_bytes = _slot_bytes(largest)
        self._window = mpi.Win.Allocate_shared(_PAGE_BYTES + 3 * self._slot_bytes, 1, comm=pair)
        self._window.Lock_all(mpi.MODE_NOCHECK)
        self._ends = [self._map_end(rank) for rank in (0, 1)]
        self._old, self._new, self._was = np.zeros((3, 1), dtype=np.int64)  # the buffers of `_compare_and_swap`

    def _map_end(self, rank: int) -> _End:
        memory = np.frombuffer(self._window.Shared_query(rank)[0], dtype=np.uint8)
        slots = torch.from_numpy(memory[_PAGE_BYTES:][: 3 * self._slot_bytes]).view(3, self._slot_bytes)
        return _End(memory[:8].view(np.int64), slots)

    def reset(self) -> None:
        """Discard the pushes of an earlier run. Both ranks call this together, before the first push."""
        self._ends[self._rank].word[0] = 0
        self._write_slot = 1  # in the other rank's memory
        self._read_slot = 2  # in this rank's memory
        self.sent_bytes = 0
        self.on_sent: Callable[[int], None] = lambda _: None
        self._window.Sync()
        self._pair.Barrier()  # neither rank pushes before both have reset their words

    def write(self, header: Header, payload: Payload, adds: bool) -> bool:
        """Push a payload; return True if it has replaced an unread push, or if `adds`, was added to one."""
        end = self._ends[1 - self._rank]
        took_back = adds and self._take_back(end)
        slot = end.slots[self._write_slot]
        frame = slot[_PREFIX_BYTES : _PREFIX_BYTES + header.frame_bytes]
        views = payload_views(frame, payload)
        if took_back:
            for total, tensor in zip(views, payload, strict=True):
                total.add_(tensor.to(total.device))
        write_frame(frame, header, views if took_back else payload)
        slot[:8].view(torch.int64)[0] = perf_counter_ns()
        self._window.Sync()
        old = int(end.word[0])
        while not self._compare_and_swap(1 - self._rank, old, self._write_slot | _FRESH):
            old = int(end.word[0])
        self._write_slot = old & _SLOT_NUMBER
        self.sent_bytes += header.frame_bytes
        self.on_sent(header.frame_bytes)
        return took_back or bool(old & _FRESH)

    def _take_back(self, end: _End) -> bool:
        """Take the slot with an unread push back from the receiver; return False if there is none."""
        old = int(end.word[0])
        if not old & _FRESH or not self._compare_and_swap(1 - self._rank, old, self._write_slot):
            return False
        self._write_slot = old & _SLOT_NUMBER
        return True

    @property
    def is_fresh(self) -> bool:
        """Whether there is an unread push."""
        return bool(int(self._ends[self._rank].word[0]) & _FRESH)

    def take(self) -> WindowFrame | None:
        """Return the unread push, or None."""
        end = self._ends[self._rank]
        while True:
            old = int(end.word[0])
            if not old & _FRESH:
                return None
            if self._compare_and_swap(self._rank, old, self._read_slot):
                break
        self._read_slot = old & _SLOT_NUMBER
        self._window.Sync()
        slot = end.slots[self._read_slot]
        age_s = (perf_counter_ns() - int(slot[:8].view(torch.int64)[0])) / 1e9
        return WindowFrame(slot[_PREFIX_BYTES : _PREFIX_BYTES + self.largest], max(age_s, 0.0))

    def _compare_and_swap(self, rank: int, old: int, new: int) -> bool:
        """Atomically set the word in a rank's memory to `new` if it equals `old`; return whether it did."""
        self._old[0] = old
        self._new[0] = new
        self._window.Compare_and_swap(self._new, self._old, self._was, rank, 0)
        self._window.Flush(rank)
        return int(self._was[0]) == old


class HostGroup:
    """The ranks of this host, and this rank's windows to them. All ranks create their `HostGroup` together.

    Windows are kept until the process ends: freeing one takes both ranks, and one of them may be gone. No window is
    made unless all pairs could have one in the host's shared memory, since a process that runs out of it is killed.

    Args:
        comm: communicator of all ranks.
        create_communicator: creates a communicator of some ranks, which all call it.
        groups: how many such groups divide the host's shared memory; one for each rank of a node.
    """

    def __init__(
        self, mpi: Any, comm: Any, create_communicator: Callable[[Sequence[int]], Any], groups: int = 1
    ) -> None:
        host_comm = comm.Split_type(mpi.COMM_TYPE_SHARED)
        self._ranks = set(host_comm.group.Translate_ranks(None, comm.group))
        free_bytes = disk_usage(_MEMORY).free if _MEMORY.is_dir() else 0
        pairs = len(self._ranks) * (len(self._ranks) - 1) // 2
        self._room_bytes = host_comm.allreduce(free_bytes, mpi.MIN) // max(groups * pairs, 1)  # for one window
        host_comm.Free()
        self._mpi = mpi
        self._rank = comm.rank
        self._create_communicator = create_communicator
        self._windows: dict[int, Window] = {}

    def open_window(self, neighbor: int, largest: int) -> Window | None:
        """Return an empty window to another rank, or None if none is possible. Both ranks call this together.

        Raises:
            MissingEnvironmentError: MPI cannot create the window.
        """
        needed_bytes = 2 * (_PAGE_BYTES + 3 * _slot_bytes(largest))
        is_possible = neighbor in self._ranks and needed_bytes <= self._room_bytes
        if not is_possible or self._mpi.Query_thread() != self._mpi.THREAD_MULTIPLE:
            return None
        if neighbor not in self._windows or self._windows[neighbor].largest < largest:
            try:
                pair = self._create_communicator(sorted((self._rank, neighbor)))
                self._windows[neighbor] = Window(self._mpi, pair, largest)
            except self._mpi.Exception as error:
                raise MissingEnvironmentError(
                    f"MPI cannot create a window of {decimal(needed_bytes)} for ranks {self._rank} and {neighbor} "
                    f"({error}); use transport: auto"
                ) from error
        self._windows[neighbor].reset()
        return self._windows[neighbor]
