"""The number of steps that all nodes of an asynchronous run have made together, without a wait in any step."""

from contextlib import suppress
from threading import Event, Thread

from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import read_secret
from decentral.runtime.transport.store.timed_store import OPTIONAL, is_copy

PAUSE_S = 2e-3
"""Seconds between two updates at least."""


class StepTotal:
    """A count in the store, which a thread of each node updates after its steps.

    Without a secret all nodes add to one key, which the store does atomically. In a signed store a far node's addition
    would lose against each step of a near one, so there each node has a key of its own, and reads those of the others.

    Args:
        name: of the count, the same at all nodes.
        known: steps that all nodes have made already, as far as this one knows.
    """

    def __init__(self, world: World, run_index: int, name: str, nodes: int, known: int = 0) -> None:
        self._world = world
        self._store = world.run_store(run_index, "step totals")
        self._key = name
        self._other_keys: list[str] = []
        if read_secret() is not None:
            self._other_keys = [f"{name}/{node}{OPTIONAL}" for node in range(world.size)]  # vacant ones may join
            self._key = self._other_keys.pop(world.rank)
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
            total = self._store.add(self._key, own - self._reported[0])
            if not is_copy(self._world.store):
                self._reported = own, total + self._sum_other_keys()
                return
        self._factor = self._nodes  # the store of all is gone: the others are taken to be as fast as this node
        self._is_closed.set()

    def _sum_other_keys(self) -> int:
        if not self._other_keys:
            return 0
        counts = self._store.multi_get(self._other_keys)
        return sum(int(count or 0) for count in counts)

    def close(self, timeout_s: float) -> None:
        """Report the last steps, and end the thread."""
        self._is_closed.set()
        self._has_news.set()
        self._thread.join(timeout_s)
