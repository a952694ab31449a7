"""The asyncio loop in which all endpoints of this process work, in one thread that starts when it is first needed."""

import asyncio
import os
import selectors
import sys
import traceback
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from threading import Lock, Thread
from typing import Any, TypeVar

T = TypeVar("T")

_STARTING = Lock()
_LOOPS: dict[int, asyncio.AbstractEventLoop] = {}
"""By process id. A fork keeps a reference to its parent's loop, whose tasks must not run or be finalized there."""


def get_loop() -> asyncio.AbstractEventLoop:
    """Return the running loop of this process."""
    if (loop := _LOOPS.get(os.getpid())) is not None:
        return loop
    with _STARTING:
        if os.getpid() not in _LOOPS:
            loop = asyncio.SelectorEventLoop(selectors.PollSelector())  # a fork would share the state of epoll
            loop.set_exception_handler(_print_error)
            Thread(target=loop.run_forever, name="decentral sessions", daemon=True).start()
            _LOOPS[os.getpid()] = loop
    return _LOOPS[os.getpid()]


def run_in_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in the loop, and wait for its result; called from any other thread.

    Raises:
        ConnectionAbortedError: the coroutine was cancelled, since its endpoint has closed.
    """
    try:
        return asyncio.run_coroutine_threadsafe(coroutine, get_loop()).result()
    except CancelledError:
        raise ConnectionAbortedError("the port is closed") from None


def _print_error(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Print a fault of our own code. asyncio would log it, and supervisors turn logging off."""
    if (error := context.get("exception")) is not None:
        sys.stderr.write("".join(traceback.format_exception(error)))


class Tasks:
    """A set of asyncio tasks that are cancelled together. It also keeps them alive, which asyncio does not."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def start(self, coroutine: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        """Start a task; called in the loop."""
        task = asyncio.create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def cancel(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        tasks = list(self._running)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
