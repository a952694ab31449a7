"""The number of steps that all nodes of an asynchronous run have made together, without a wait in any step."""

from contextlib import suppress
from threading import Event, Thread

from decentral.runtime.launch.world import World
from decentral.runtime.transport.timed_store import is_copy

PAUSE_S = 2e-3
"""Seconds between two updates at least."""


class StepTotal:
    """A count in the store, which a thread of each node updates after its steps.

    Args:
        name: of the count, the same at all nodes.
        known: steps that all nodes have made already, as far as this one knows.
    """

    def __init__(self, world: World, run_index: int, name: str, nodes: int, known: int = 0) -> None:
        self._world = world
        self._store, self._name = world.run_store(run_index, "step totals"), name
        self._own, self._nodes = 0, nodes
        self._factor = 1  # on own steps that are not reported
        self._reported = 0, known  # own steps in the store, and its total then
        self._has_news, self._is_closed = Event(), Event()
        self._has_news.set()
        self._thread = Thread(target=self._report, name="decentral step total", daemon=True)
        self._thread.start()

    @property
    def total(self) -> int:
        """The steps of all nodes, as far as this one knows."""
        own_reported, total = self._reported
        return total + self._factor * (self._own - own_reported)

    def add_step(self) -> None:
        """Count a step of this node."""
        self._own += 1
        self._has_news.set()

    def _report(self) -> None:
        while self._has_news.wait() and not self._is_closed.is_set():
            self._has_news.clear()
            self.update()
            self._is_closed.wait(PAUSE_S)
        self.update()

    def update(self) -> None:
        """Report this node's new steps and read the total; from outside only after `close`."""
        own = self._own
        with suppress(RuntimeError):
            total = self._store.add(self._name, own - self._reported[0])
            if not is_copy(self._world.store):
                self._reported = own, total
                return
        self._factor = self._nodes  # the store of all is gone: the others are taken to be as fast as this node
        self._is_closed.set()

    def close(self, timeout_s: float) -> None:
        """Report the last steps, and end the thread."""
        self._is_closed.set()
        self._has_news.set()
        self._thread.join(timeout_s)
