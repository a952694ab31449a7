"""Calls of a store with a deadline. torch's client has none if the store's host falls silent: it waits for TCP."""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from threading import Condition, Thread
from typing import Any, TypeVar, cast

from torch.distributed import Store  # type: ignore[attr-defined]

T = TypeVar("T")

_SLICES, _IDLE_S = 8, 0.1


class StoreCalls:
    """Makes calls one after the other, in a thread that may never return.

    Args:
        timeout_s: after which a call is given up. Further ones then fail at once, until the store answers again.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s, self._lock = timeout_s, Condition()
        self._is_silent = self._has_thread = False
        self._queue: deque[tuple[Callable[[], Any], Future[Any]]] = deque()

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Begin a call without waiting for it."""
        outcome: Future[T] = Future()
        with self._lock:
            self._queue.append((function, outcome))
            self._lock.notify()
            if not self._has_thread:
                self._has_thread = True
                Thread(target=self._work, name="store", daemon=True).start()
        return outcome

    def _work(self) -> None:
        while True:
            function, outcome = self._queue[0]
            try:
                outcome.set_result(function())
            except Exception as error:  # noqa: BLE001  raised by whoever waits for the call
                outcome.set_exception(error)
            with self._lock:
                self._is_silent = False
                self._queue.popleft()
                if not self._lock.wait_for(lambda: self._queue, _IDLE_S):
                    self._has_thread = False
                    return

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Make a call; raises RuntimeError, as a store that is gone does, if it does not return in time."""
        if not self._is_silent:
            outcome = self.submit(partial(function, *arguments))
            # In slices, so that a time in which this process was frozen counts as one of them.
            if any(wait([outcome], self._timeout_s / _SLICES).done for _ in range(_SLICES)):
                return outcome.result()
            with self._lock:
                self._is_silent = bool(self._queue)
        raise RuntimeError(f"no answer within {self._timeout_s:g} s")

    def guard(self, store: Store) -> Store:
        """Return a stand-in for a store, for Python's use alone, whose methods go through `call`."""
        return cast(Store, _TimedStore(store, self))


class _TimedStore:
    def __init__(self, store: Store, calls: StoreCalls) -> None:
        self._store, self._calls = store, calls

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._calls.call, getattr(self._store, name))
