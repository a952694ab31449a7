"""Gives the calls of another host's store a deadline.

If the store's host falls silent, torch's client waits until TCP gives up. So the calls run in a separate thread, which
the caller can abandon.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from datetime import timedelta
from functools import cache, partial
from threading import Condition, Thread
from time import monotonic, sleep
from typing import Any, TypeVar

from torch.distributed import DistNetworkError, Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.patches.error_texts import is_broken_pipe
from decentral.runtime.transport.store.errors import StoreError

T = TypeVar("T")

SILENCE_S = 10.0
"""Seconds without an answer after which the store of another host counts as lost."""
OPTIONAL = "?"
"""Ending of a key for which `multi_get` of a signed store returns b"" if it is missing, where torch's would wait."""
_SLICES = 8  # into which the wait for an answer is cut
_IDLE_S = 0.1  # after which the thread of calls ends, if it has nothing to do
_FIRST_PAUSE_S = 1e-3  # between two queries of the store
_LONGEST_PAUSE_S = 5e-2


class SilentStoreError(LostNeighborError, StoreError):
    """A store has not answered. It is a StoreError, like any error of a store; uncaught, it ends the run."""


class StoreCalls:
    """Makes calls one after the other, in a thread that may never return.

    Args:
        timeout_s: seconds after which a call is given up. Later calls fail at once, until the store answers again.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._lock = Condition()
        self._is_silent = False
        self._has_thread = False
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
            resolve_future(outcome, function)
            with self._lock:
                self._is_silent = False
                self._queue.popleft()
                if not self._lock.wait_for(lambda: self._queue, _IDLE_S):
                    self._has_thread = False
                    return

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Make a call; raises StoreError, as a store that is gone does, if it does not return in time."""
        if not self._is_silent:
            outcome = self.submit(partial(function, *arguments))
            # In slices, so that a freeze of this process uses up one slice at most.
            if any(wait([outcome], self._timeout_s / _SLICES).done for _ in range(_SLICES)):
                return outcome.result()
            with self._lock:
                self._is_silent = bool(self._queue)
        raise SilentStoreError(f"the rendezvous host gave no answer within {self._timeout_s:.3g} s")


def resolve_future(outcome: Future[T], function: Callable[[], T]) -> None:
    """Call a function, and set its result or its error on a future."""
    try:
        outcome.set_result(function())
    except Exception as error:  # noqa: BLE001  raised by whoever waits for the call
        outcome.set_exception(error)


def call_within(timeout_s: float, function: Callable[[], T]) -> T:
    """Call a function in a thread of its own, since some functions of torch outlast their timeouts.

    Raises:
        TimeoutError: the function has not returned in time, and its thread is left behind.
    """
    outcome: Future[T] = Future()
    thread = Thread(target=resolve_future, args=(outcome, function), daemon=True)
    thread.start()
    thread.join(timeout_s)
    if not outcome.done():
        raise TimeoutError(f"no answer within {timeout_s:.3g} s")
    return outcome.result()


class TimedStore(Store):
    """A client of another host's store, whose calls raise StoreError if the host does not answer.

    Keep a reference to this object as long as a PrefixStore uses it; torch keeps none.

    Args:
        connect: returns the store whose calls get the deadline, and is called when that is first needed. Callers
            give the job's part of torch's store: a `SignedStore` if the job has a secret, and else a PrefixStore.
        wait_s: how long `get` and `wait` wait for a key.
        silence_s: how long a call waits for an answer.
    """

    def __init__(self, connect: Callable[[], Store], wait_s: float, silence_s: float = SILENCE_S) -> None:
        super().__init__()
        self._connect = cache(connect)
        self._wait_s = wait_s
        self._calls = StoreCalls(silence_s)
        # The error of a closed connection. torch's client never connects again, and prints a trace for each try.
        self._closed: str | None = None

    def _call(self, name: str, *arguments: object) -> Any:
        if self._closed is not None:
            raise DistNetworkError(self._closed)
        try:
            return self._calls.call(lambda: getattr(self._connect(), name)(*arguments))
        except DistNetworkError as error:
            if is_broken_pipe(error):
                self._closed = str(error)
            raise

    def set(self, key: str, value: str | bytes) -> None:
        self._call("set", key, value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return bytes(self._call("get", key))

    def multi_get(self, keys: list[str]) -> list[bytes]:
        if not are_optional(keys):
            self.wait(keys)
        return list(self._call("multi_get", keys))

    def add(self, key: str, value: int) -> int:
        return int(self._call("add", key, value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        return bytes(self._call("compare_set", key, expected_value, desired_value))

    def append(self, key: str, value: str | bytes) -> None:
        self._call("append", key, value)

    def check(self, keys: list[str]) -> bool:
        return bool(self._call("check", keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        wait_s = self._wait_s if timeout is None else timeout.total_seconds()
        if not wait_for_keys(self, keys, wait_s):
            raise StoreError(f"wait timeout: {', '.join(keys)}")

    def clone(self) -> Store:
        return self  # `wait` polls, so no call keeps other threads waiting


def are_optional(keys: list[str]) -> bool:
    """Whether all keys end in `OPTIONAL`."""
    return all(key.endswith(OPTIONAL) for key in keys)


def wait_for_keys(store: Store, keys: list[str], timeout_s: float, is_over: Callable[[], bool] = lambda: False) -> bool:
    """Wait until all keys are set; return False if they are not within `timeout_s` seconds, or before `is_over`."""
    deadline = monotonic() + timeout_s
    pause_s = _FIRST_PAUSE_S
    while keys and not store.check(keys):
        if is_over() or monotonic() > deadline:
            return False
        sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
    return True
