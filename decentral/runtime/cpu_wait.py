"""Measures whether a rank lacks processor time: the share of its training in which it was ready but had no core.

That share grows with other programs, with more busy ranks than cores, and with a container's quota. Time in which a
rank sleeps, as it does for a message or a GPU, does not count.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter

from decentral.runtime.launch.process_settings import count_cores
from decentral.runtime.transport.messaging.thread_times import read_training_times


class CpuWait:
    """A stopwatch for the waits of the thread that trains, and of torch's workers. It begins stopped."""

    def __init__(self) -> None:
        self._began: tuple[float, dict[int, float]] | None = None  # the clock, and each thread's wait so far
        self._elapsed_s = 0.0
        self._waited_s = 0.0

    def start(self) -> None:
        """Start the stopwatch, or let it continue."""
        self._began = perf_counter(), read_training_times().waiting_s

    def stop(self) -> None:
        """Stop the stopwatch, if it runs."""
        if self._began is None:
            return
        began_s, before = self._began
        self._began = None
        after = read_training_times().waiting_s
        elapsed_s = perf_counter() - began_s
        self._elapsed_s += elapsed_s
        if after:
            self._waited_s += max(seconds - before.get(thread, 0.0) for thread, seconds in after.items())
        elif hasattr(os, "getloadavg"):  # only Linux counts the waits
            self._waited_s += elapsed_s * estimate_cpu_wait(os.getloadavg()[0], count_cores())

    @contextmanager
    def pause(self, *, then_start: bool = False) -> Iterator[None]:
        """Stop the stopwatch within the context. Afterwards it runs if it did before, or with `then_start`."""
        runs_again = then_start or self._began is not None
        self.stop()
        try:
            yield
        finally:
            if runs_again:
                self.start()

    @property
    def share(self) -> float:
        """The waits up to the last stop, as a share of the time."""
        return min(1.0, self._waited_s / self._elapsed_s) if self._elapsed_s else 0.0


def estimate_cpu_wait(busy: float, cores: int) -> float:
    """Return the share of their time that `busy` threads wait if they all compute, where it was not measured."""
    return 1 - cores / max(busy, cores)
