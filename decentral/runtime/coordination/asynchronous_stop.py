"""Stops the nodes of an asynchronous run, each before a step of its own, by a key in the job's store.

The reporter's thread writes and reads the store, so that no step waits for it. After the stop, the nodes end their
segment, for which each waits until all others have stopped too. With `slowest_first` that wait is short: once the stop
is requested, each node posts how long its steps take, and steps on until the much slower nodes have stopped.
"""

from collections.abc import Sequence
from math import inf
from time import monotonic
from typing import NamedTuple

from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.coordination.stop import Stop

_PAUSE_SHARE = 0.002  # of the time since the loop began; the longest pause between two readings of the posts


class Post(NamedTuple):
    """A node's answer to a request."""

    step_s: float | None = None  # its mean seconds for a step; None until it has answered
    has_stopped: bool = False


def may_stop(step_s: float, others: Sequence[Post]) -> bool:
    """Whether a node with such steps stops: all other nodes have answered, and the much slower ones have stopped."""
    return all(post.has_stopped or (post.step_s is not None and post.step_s <= 2 * step_s) for post in others)


class AsynchronousStop(Stop):
    """One rank's part in stopping one loop or segment. The reporter's thread follows it from now on, until the next.

    It alone never makes a node wait for an answer. For that it gives up a common step.

    Args:
        name: the same at all ranks, and different for each loop or segment of a run.
        first_step: the node's own step at the start; needed only with `slowest_first`.
        slowest_first: whether nodes step on until they need not wait long. No node then stops while another one stands
            still, nor after the store is gone. By default each node stops as soon as it knows of the request.
    """

    def __init__(
        self, coordination: Coordination, name: str, first_step: int = 0, *, slowest_first: bool = False
    ) -> None:
        self._reporter = coordination.reporter
        self._coordination = coordination
        self._board = f"stop of {name}"
        self._key = coordination.reports.name_key(f"requested stop of {name}")
        self._first_step = first_step
        self._began_s = monotonic()
        self._is_ordered = slowest_first and coordination.reports.nodes > 1
        self._is_requested = False
        self._is_in_store = False  # whether this rank has written or read the request there
        self._own = Post()
        self._written = Post()
        self._others: list[Post] | None = None  # as last read
        self._reporter.follow("stop", self._look)

    def request(self, step: int) -> None:  # noqa: ARG002  nodes have no common step
        if not self._is_requested:
            self._is_requested = True
            self._reporter.wake()

    def is_due(self, step: int) -> bool:
        if not (self._is_requested and self._is_ordered):
            return self._is_requested
        step_s = self._own.step_s
        if step_s is None:
            step_s = (monotonic() - self._began_s) / max(step - self._first_step, 1)
            self._own = Post(step_s)
            self._reporter.wake()
        return self._others is not None and may_stop(step_s, self._others)

    def report_stopped(self) -> None:
        """Tell the nodes that stop after this one that it takes no further step, for whatever reason."""
        self._own = self._own._replace(has_stopped=True)
        self._reporter.wake()

    def _look(self) -> float:
        """Pass on or learn of a request, and then exchange posts; return the seconds until that is due again."""
        coordination = self._coordination
        if not self._is_in_store:
            if self._is_requested:
                coordination.reports.store.set(self._key, "1")
            elif not coordination.reports.store.check([self._key]):
                return inf
            self._is_requested = True
            self._is_in_store = True
        if not self._is_ordered:
            return inf
        own = self._own
        if own != self._written:
            coordination.post(self._board, own)
            self._written = own
        if own.has_stopped:
            return inf
        others = [node for node in coordination.members.list_living() if node != self._reporter.node]
        posts = coordination.read_posts(self._board, others)
        self._others = [Post(*posts.get(node, ())) for node in others]
        return _PAUSE_SHARE * (monotonic() - self._began_s)
