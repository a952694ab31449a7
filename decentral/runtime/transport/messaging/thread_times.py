"""What Linux tells of the threads of this process: how long they have run, and waited for a core."""

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_THREADS = Path("/proc/self/task")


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
        for thread in _list_gloo_threads():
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
    own = threading.get_native_id()
    others = {thread.native_id for thread in threading.enumerate()}.union(_list_gloo_threads()) - {own}
    waiting_s = {}
    for folder in _THREADS.glob("*"):
        if int(folder.name) not in others:
            with suppress(OSError):
                waiting_s[int(folder.name)] = int((folder / "schedstat").read_bytes().split()[1]) / 1e9
    return TrainingTimes(time.thread_time(), waiting_s) if any(waiting_s.values()) else None


def _list_gloo_threads() -> list[int]:
    threads = []
    for name in _THREADS.glob("*/comm"):
        with suppress(OSError):
            if name.read_bytes().startswith(b"gloo_tcp_loop"):
                threads.append(int(name.parent.name))
    return threads
