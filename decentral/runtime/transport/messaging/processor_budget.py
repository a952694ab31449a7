"""Keeps the time that a node's messages take from its training within a share of all time.

They take time in two ways. Python's part of the work holds its lock while the node's own thread would run. And any part
occupies a core for which a thread of the training may wait. So arithmetic and sockets count only as far as the training
has lately waited for cores: on a host with idle cores they are free.

The arithmetic of the node's own thread does not count. It is for the responder to keep that below an optimizer's step.
Nor does compiling a kernel, which happens once, in a thread of its own.
"""

import ctypes
import os
import time
from collections.abc import Callable
from contextlib import suppress
from threading import local

import torch

from decentral.interface.processor import Processor
from decentral.runtime.transport.gpu.devices import allow_calls_during_capture
from decentral.runtime.transport.messaging.thread_times import read_training_times

BURST_S = 0.25
"""Seconds for which an unused share is kept."""
LEAST_PAUSE_S = 0.05
"""Shortest pause: a message that follows another one finds the caches warm, and takes a fraction of the time."""
LONGEST_PAUSE_S = 1.0
"""Longest pause, so that with a tiny share a node still answers."""
START_S = 0.3
"""Seconds that are free at first. The first messages take memory and load code; a pause then would look late."""
PYTHON_S, STEP_PYTHON_S = 0.5e-3, 2e-3
"""So much of the time for a message, and for the end of a step, is taken to be Python's."""
PERIOD_S = 0.5
"""Least time between two looks at the training's threads."""
MOST_THREADS = 8
"""For one pass over memory; more get no more of its bandwidth."""


class ProcessorBudget:
    """The account of one node; one thread at a time calls it.

    What the kernel does in interrupts belongs to no thread, and is not counted.

    Args:
        processor: is told the responder's load, and how many threads that may use.
        read_link_s: returns the seconds of a processor that the threads of the node's links have used so far.

    Attributes:
        paused_until_s: the `monotonic()` until which messages must wait.
    """

    def __init__(self, processor: Processor, read_link_s: Callable[[], float] = float) -> None:
        self._processor = processor
        self.paused_until_s = 0.0
        self._paid_s = time.monotonic() - BURST_S  # when the share will have paid for all that was charged
        self._free_s = START_S
        self._read_link_s = read_link_s
        self._link_s = read_link_s()
        self._thread = local()
        self._training = read_training_times()
        self._period_began_s = time.monotonic()
        self._used_s = 0.0  # of a processor, by other threads than the node's own, in this period
        self._worked_s = 0.0  # by the clock, likewise
        self._contention = 1.0  # share of the used time for which the training has waited, in the last periods
        self._training_load = 1.0  # share of the last period in which the node's own thread ran

    @property
    def is_limit(self) -> bool:
        """Whether the budget is nearly used up, or the responder has hardly been idle."""
        return self._paid_s - time.monotonic() > -BURST_S / 2 or self._processor.is_saturated

    def charge_step(self, taken_s: float, share: float) -> None:
        """Count seconds of the node's own thread, which calls this."""
        self._charge(min(taken_s, STEP_PYTHON_S), share)
        if (elapsed_s := time.monotonic() - self._period_began_s) >= PERIOD_S:
            self._end_period(elapsed_s)

    def charge_work(self, worked_s: float, share: float) -> None:
        """Count what the calling thread and the links have done since they were last charged.

        Args:
            worked_s: that the responder has just taken, by the clock.
        """
        before_s = getattr(self._thread, "charged_s", 0.0)
        self._thread.charged_s = time.thread_time()
        link_s = self._read_link_s()  # which falls when a link is replaced
        used_s = self._thread.charged_s - before_s + max(link_s - self._link_s, 0.0)
        self._link_s = link_s
        self._used_s += used_s
        self._worked_s += worked_s
        self._charge(max(used_s * self._contention, min(used_s, PYTHON_S) * self._training_load), share)

    def _charge(self, taken_s: float, share: float) -> None:
        now_s = time.monotonic()
        owed_s = max(taken_s - self._free_s, 0.0)
        self._free_s = max(self._free_s - taken_s, 0.0)
        self._paid_s = min(max(self._paid_s, now_s - BURST_S) + owed_s / share, now_s + LONGEST_PAUSE_S)
        if self._paid_s > now_s + LEAST_PAUSE_S:
            self.paused_until_s = self._paid_s

    def _end_period(self, elapsed_s: float) -> None:
        before = self._training
        now = read_training_times()
        if before is not None and now is not None and self._used_s > 0:
            waited_s = sum(total_s - before.waiting_s.get(thread, total_s) for thread, total_s in now.waiting_s.items())
            self._contention = (self._contention + min(waited_s / self._used_s, 1.0)) / 2
            self._training_load = min((now.running_s - before.running_s) / elapsed_s, 1.0)
        self._processor.record_load(self._worked_s, elapsed_s)
        self._processor.threads = _count_threads() if self._contention < 0.1 else 1  # several only on idle cores
        self._training = now
        self._period_began_s = time.monotonic()
        self._used_s = self._worked_s = 0.0


def _count_threads() -> int:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    return max(min(cores // 2, MOST_THREADS), 1)


_prepared = local()


def prepare_thread() -> None:
    """Keep the calling thread from disturbing the training, by torch's own threads or by a call to CUDA."""
    if torch.get_num_threads() > 1:
        with suppress(AttributeError, OSError, TypeError):  # no OpenMP
            ctypes.CDLL(None).omp_set_num_threads(1)  # torch.set_num_threads would also hold for all later threads
    if not hasattr(_prepared, "for_capture"):
        _prepared.for_capture = True
        allow_calls_during_capture()
