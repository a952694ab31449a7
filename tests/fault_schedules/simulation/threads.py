"""Threads in virtual time. Each is a greenlet that runs until it waits, so a seed always gives the same order.

`Thread`, `Event`, `Lock`, `SimpleQueue` and `sleep` have as much of the standard library's interfaces as a rank uses.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from queue import Empty
from typing import TYPE_CHECKING, Any

import torch
from greenlet import getcurrent, greenlet

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.process import Process


class _ScheduleEnd(GeneratorExit):
    """Unwinds a thread after its schedule. As a GeneratorExit, it may also leave a generator that is being closed."""


class Thread:
    """A thread of a simulated process. It never runs again once the process has ended.

    Args:
        process: by default that of the calling thread.
        after_turn: called whenever the thread has run until it has to wait.
    """

    def __init__(
        self,
        target: Callable[..., None],
        args: Sequence[Any] = (),
        process: "Process | None" = None,
        after_turn: Callable[[], None] = lambda: None,
        **_: object,
    ) -> None:
        self.process = process or get_thread().process
        self.ident: int | None = None
        self._network = self.process.network
        self._target = target
        self._arguments = args
        self._after_turn = after_turn
        self._greenlet: Any = None
        self._turn = 0  # makes the alarms of earlier waits void
        self._is_grad_enabled = True
        self._is_unwinding = False
        self._ended = Event()

    def start(self, at_s: float = 0.0) -> None:
        self.ident = len(self._network.threads)
        self._network.threads.append(self)
        self.wake(at_s)

    def is_alive(self) -> bool:
        return self.ident is not None and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def wake(self, at_s: float = 0.0) -> None:
        """End the thread's present wait, not before `at_s`."""
        self._network.call_at(at_s, self._take_turn, self._turn)

    def _take_turn(self, turn: int) -> None:
        if turn != self._turn or not self.process.is_alive:
            return
        self._turn += 1
        if self._greenlet is None:
            self._greenlet = greenlet(self._run)
            self._greenlet.thread = self
        self.process.restore_globals()
        torch.set_grad_enabled(self._is_grad_enabled)  # all greenlets share what torch keeps for each thread
        try:
            self._greenlet.switch()
        finally:
            self._is_grad_enabled = torch.is_grad_enabled()
            torch.set_grad_enabled(True)
        self._after_turn()

    def _run(self) -> None:
        self._target(*self._arguments)
        self._ended.set()

    def suspend(self, until_s: float) -> None:
        """Let other threads and events run until a time, or until `wake`. Only the thread itself calls this."""
        if self._is_unwinding:
            raise _ScheduleEnd
        self.wake(until_s)
        self._greenlet.parent.switch()

    def unwind(self) -> None:
        """Free the stack of a thread that has not ended. Its handlers run, so call this only after the schedule."""
        self._is_unwinding = True
        if self._greenlet:
            self.process.restore_globals()
            with suppress(_ScheduleEnd, Exception), torch.enable_grad():
                self._greenlet.throw(_ScheduleEnd)
        self._greenlet = None


def is_in_thread() -> bool:
    """Whether a simulated thread is running, and not an event of the network, which cannot wait."""
    return hasattr(getcurrent(), "thread")


def get_thread() -> Thread:
    """Return the simulated thread that is running."""
    return getcurrent().thread


def sleep(seconds: float) -> None:
    process = get_thread().process
    process.sleep(max(seconds, process.network.shortest_pause_s))


def read_clock() -> float:
    """Return the virtual time of the simulated thread that is running."""
    return get_thread().process.network.now_s


class Signal:
    """Wakes the threads that wait for a condition, which they then check again."""

    def __init__(self) -> None:
        self._waiting: dict[Thread, None] = {}  # in the order in which they came

    def notify(self) -> None:
        for thread in self._waiting:
            thread.wake()

    def wait_for(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Return True as soon as a condition holds, or False after a timeout."""
        if condition():
            return True
        if timeout_s is not None and timeout_s <= 0:
            return False
        thread = get_thread()
        network = thread.process.network
        until_s = inf if timeout_s is None else network.now_s + max(timeout_s, network.shortest_pause_s)
        self._waiting[thread] = None
        while not (holds := condition()) and network.now_s < until_s:
            thread.suspend(until_s)
        del self._waiting[thread]
        return bool(holds)


class Event:
    def __init__(self) -> None:
        self._is_set = False
        self._changed = Signal()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._changed.notify()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._changed.wait_for(self.is_set, timeout)


class Lock:
    def __init__(self) -> None:
        self._is_held = False
        self._released = Signal()

    def __enter__(self) -> None:
        if self._is_held:
            self._released.wait_for(lambda: not self._is_held)
        self._is_held = True

    def __exit__(self, *_: object) -> None:
        self._is_held = False
        self._released.notify()


class SimpleQueue:
    def __init__(self) -> None:
        self._items = deque[Any]()
        self._filled = Signal()

    def empty(self) -> bool:
        return not self._items

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._filled.notify()

    def get(self, timeout: float | None = None) -> Any:
        if not self._filled.wait_for(self._items.__len__, timeout):
            raise Empty
        return self._items.popleft()
