"""When the edges of an emulated graph are busy, in memory that all ranks share: any message may cross any edge."""

import fcntl
import mmap
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from threading import Lock
from time import monotonic, sleep

import numpy as np

from decentral.runtime.simulator.lines import SimulatedLine
from decentral.topology.routing import Segment
from decentral.topology.trees.network import Floats

_INTERVALS = 64
_PATIENCE_S = 0.1  # for the lock, which a process that was stopped may hold for ever


class SharedLine(SimulatedLine):
    """A line whose latest busy intervals are in shared memory.

    Args:
        shared: `(_INTERVALS, 2)`, ascending; zeros where there is no interval yet.
    """

    def __init__(self, bytes_s: float, shared: Floats) -> None:
        super().__init__(bytes_s)
        self._shared = shared

    def carry(self, nbytes: float, at_s: float) -> float:
        self.busy = [*map(tuple, self._shared.tolist())]
        until_s = super().carry(nbytes, at_s)
        self._shared[:] = ([(0.0, 0.0)] * _INTERVALS + self.busy)[-_INTERVALS:]
        return until_s


class SharedLines:
    """A number of lines in a file, which is empty at first and which each rank has opened for itself."""

    def __init__(self, file: int, count: int) -> None:
        self._file = file
        shape = (max(count, 1), _INTERVALS, 2)
        size = 8 * int(np.prod(shape))
        os.ftruncate(self._file, size)
        self._busy = np.frombuffer(mmap.mmap(self._file, size)).reshape(shape)
        self._thread_lock = Lock()

    def assign(self, segments: Mapping[Segment, float]) -> dict[Segment, SharedLine]:
        """Return a line for each segment, given their bytes per second in the same order at all ranks."""
        return {key: SharedLine(rate, busy) for (key, rate), busy in zip(segments.items(), self._busy, strict=False)}

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Keep other threads and ranks from the lines within the context."""
        deadline_s = monotonic() + _PATIENCE_S
        with self._thread_lock:
            while monotonic() < deadline_s:
                with suppress(BlockingIOError):
                    fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                sleep(1e-4)
            try:
                yield
            finally:
                fcntl.flock(self._file, fcntl.LOCK_UN)
