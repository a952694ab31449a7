"""What Linux tells of the threads of this process: how long they have run, and waited for a core."""

import os
import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

_THREADS = "/proc/self/task"


class GlooTime:
    """Processor time of the threads in which gloo reads and writes its sockets; none but on Linux."""

    def __init__(self) -> None:
        self._clocks: list[int] = []
        self._read_s = 0.0
        self._find_clocks()

    def take_used_s(self) -> float:
        """Return the seconds that they have used since the last call."""
        before_s = self._read_s
        try:
            self._read_s = sum(map(time.clock_gettime, self._clocks)) if self._clocks else 0.0
        except OSError:  # a thread has ended
            self._find_clocks()
            return 0.0
        return self._read_s - before_s

    def _find_clocks(self) -> None:
        self._clocks.clear()
        self._read_s = 0.0
        for thread in (each for each in _list_threads() if _read(each, "comm").startswith(b"gloo_tcp_loop")):
            clock = ~thread << 3 | 6  # as pthread_getcpuclockid makes it of a thread's id
            with suppress(OSError):
                self._read_s += time.clock_gettime(clock)
                self._clocks.append(clock)


class TrainingTimes(NamedTuple):
    """Seconds of the threads that train, since they began."""

    running_s: float  # of the node's own thread
    waiting_s: dict[int, float]  # for a core, by thread


def read_training_times() -> TrainingTimes | None:
    """Return the times of the calling thread and of those that torch has started; None if the system does not tell."""
    others = {thread.native_id for thread in threading.enumerate()} - {threading.get_native_id()}
    training = [thread for thread in _list_threads() if thread not in others and not _is_of_gloo(thread)]
    counters = {thread: _read(thread, "schedstat").split() for thread in training}
    waiting_s = {thread: int(numbers[1]) / 1e9 for thread, numbers in counters.items() if numbers}
    return TrainingTimes(time.thread_time(), waiting_s) if any(waiting_s.values()) else None


def _list_threads() -> list[int]:
    return [int(name) for name in os.listdir(_THREADS)] if os.path.isdir(_THREADS) else []


@lru_cache(maxsize=1 << 12)
def _is_of_gloo(thread: int) -> bool:
    return b"gloo" in _read(thread, "comm")


def _read(thread: int, name: str) -> bytes:
    """Return a file about a thread; empty if it has ended, or the system has no such file."""
    with suppress(OSError), open(f"{_THREADS}/{thread}/{name}", "rb", buffering=0) as file:
        return file.read(256)
    return b""
