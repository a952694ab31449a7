"""Keeps the processor time that a node's messages take within a share of one core."""

import ctypes
import time
from contextlib import suppress
from pathlib import Path
from threading import Lock, local

import torch

BURST_S = 0.25
"""Seconds for which an unused share is kept."""
LEAST_PAUSE_S = 0.05
"""Shortest pause: a message that follows another one finds the caches warm, and takes a fraction of the time."""
LONGEST_PAUSE_S = 1.0
"""Longest pause, since gloo takes time even without messages, which a tiny share could never pay for."""


class ProcessorBudget:
    """Counts the time of the threads that call it and of gloo's, with the kernel's work for them.

    What the kernel does in interrupts belongs to no thread, and is not counted.
    """

    def __init__(self) -> None:
        self._gloo_clocks, self._thread, self._lock = _find_gloo_clocks(), local(), Lock()
        self._gloo_s, self._paid_s = self._read_gloo_s(), time.monotonic() - BURST_S

    @property
    def pause_s(self) -> float:
        """Seconds until the share has paid for all that was charged; negative if it has."""
        return self._paid_s - time.monotonic()

    @property
    def is_used_up(self) -> bool:
        """Whether little is left of what may be spent at once."""
        return self.pause_s > -BURST_S / 2

    def exempt(self) -> None:
        """Leave out what the calling thread has done so far."""
        self._thread.charged_s = time.thread_time()

    def charge(self, share: float) -> None:
        """Count what the calling thread and gloo have done since they were last charged."""
        before_s = getattr(self._thread, "charged_s", 0.0)
        self.exempt()
        with self._lock:
            gloo_s, now_s = max(self._read_gloo_s(), self._gloo_s), time.monotonic()
            used_s, self._gloo_s = self._thread.charged_s - before_s + gloo_s - self._gloo_s, gloo_s
            self._paid_s = min(max(self._paid_s + used_s / share, now_s - BURST_S), now_s + LONGEST_PAUSE_S)

    def _read_gloo_s(self) -> float:
        with suppress(OSError):  # a thread has ended
            return sum(map(time.clock_gettime, self._gloo_clocks)) if self._gloo_clocks else 0.0
        self._gloo_clocks = _find_gloo_clocks()
        self._gloo_s = self._read_gloo_s()
        return self._gloo_s


def _find_gloo_clocks() -> list[int]:
    """Return the processor clocks of the threads in which gloo reads and writes its sockets; only Linux has them."""
    clocks = []
    for name in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):
            if name.read_text().startswith("gloo_tcp_loop"):
                clocks.append(~int(name.parent.name) << 3 | 6)  # as pthread_getcpuclockid makes it of a thread's id
    return clocks


def compute_alone() -> None:
    """Keep torch's operations of the calling thread in that thread, where they take no core from the training."""
    if torch.get_num_threads() > 1:
        with suppress(AttributeError, OSError, TypeError):  # no OpenMP
            ctypes.CDLL(None).omp_set_num_threads(1)  # torch.set_num_threads would also hold for all later threads
