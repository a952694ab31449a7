"""The record in the job's store of which ranks take part. Supervisors read it; steps and collectives do not need it.

It has the latest rumor about each rank, which the ranks' `Recorder`s copy from their memberships, and the exits that
supervisors have seen. If nodes have several ranks, the ranks with the same index in their nodes share a part of the
store, in which they are numbered like their nodes. In the whole store, ranks have the job's numbers.
"""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import TypeVar
from uuid import uuid4

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.coordination.ending import Cause, Ending
from decentral.runtime.events import NodeEvent
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.survival.protocol.activity import RESPONSE_S
from decentral.runtime.survival.protocol.edges import Edge, LinkRecord, Listener
from decentral.runtime.survival.protocol.notices import Failure, Rumor
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import name_part, raise_number, read_number
from decentral.runtime.transport.store.timed_store import StoreCalls

T = TypeVar("T")
_RANKS_PER_NODE = "ranks per node"


def announce_ranks_per_node(store: Store, count: int) -> None:
    """Record in the job's store how many ranks each node has."""
    raise_number(store, _RANKS_PER_NODE, count)


def read_ranks_per_node(store: Store) -> int:
    """Return what `announce_ranks_per_node` has recorded; 1 before that, and in a part of the store."""
    return read_number(store, _RANKS_PER_NODE) or 1


def name_record(store: Store, kind: str, rank: int) -> str:
    """Return the key under which a store has a fact about a rank; `kind` names the fact, such as `linked`."""
    ranks_per_node = read_ranks_per_node(store)
    if ranks_per_node == 1:
        return f"{kind}/{rank}"
    node, index = divmod(rank, ranks_per_node)
    return f"{name_part(index)}/{kind}/{node}"


class Liveness:
    """Reads and writes, in the job's store, which ranks are dead."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def read_version(self, rank: int) -> int:
        """Return the version of the latest `Rumor` about a rank: how often it has gone or rejoined."""
        return read_number(self._store, name_record(self._store, "version", rank))

    def record(self, rumor: Rumor, *, is_certain: bool = False) -> None:
        """Record a rumor, unless a later one is known; `is_certain` if it is known that the rank does not train."""
        raise_number(self._store, name_record(self._store, "version", rumor.node), rumor.version)
        if is_certain:
            raise_number(self._store, name_record(self._store, "ended", rumor.node), rumor.version)

    def declare_dead(self, rank: int) -> None:
        """Record that a rank's process has ended."""
        version = self.read_version(rank) | 1  # the next odd version, unless the rank is known to be gone
        self.record(Rumor(rank, version), is_certain=True)

    def read_end(self, rank: int) -> int:
        """Return the version of the latest `Rumor` by which a rank was known not to train; 0 if there is none."""
        return read_number(self._store, name_record(self._store, "ended", rank))

    def has_ended(self, rank: int) -> bool:
        """Whether a rank is known to have no process that trains. A rank that only `is_dead` may train out of reach."""
        ended = self.read_end(rank)
        return ended > 0 and ended >= self.read_version(rank)

    def record_step(self, rank: int, version: int) -> None:
        """Record that a rank begins a step while the latest `Rumor` about it had this version."""
        raise_number(self._store, name_record(self._store, "stepped", rank), version)

    def has_stepped(self, rank: int) -> bool:
        """Whether a rank has begun a step since it last ended; True if it has never ended."""
        ended = self.read_end(rank)
        return ended == 0 or read_number(self._store, name_record(self._store, "stepped", rank)) > ended

    def is_dead(self, rank: int) -> bool:
        """Whether the others go on without a rank: it has ended or is evicted, and is not back."""
        return Rumor(rank, self.read_version(rank)).is_gone


class Recorder(Listener):
    """Copies the decisions of one rank's membership to the job's store, and tells the user. Threads do the waiting.

    If several ranks of a host decide the same, only the first one tells the user. While the store cannot say which
    rank is first, all of them do. The reason why a node has left by itself is told on all hosts.

    Args:
        node: the node of this rank.
        notify: called with the events that the user is to be told.
        ending: has the first error that is known to end the run.

    Attributes:
        log_link: called with the record of each link that the node drops.
    """

    def __init__(
        self,
        node: int,
        store: Store,
        announcements: Announcements,
        notify: Callable[[NodeEvent], None],
        ending: Ending,
    ) -> None:
        self._node = node
        self._announcements = announcements
        self._liveness = Liveness(store)
        self._calls = StoreCalls(RESPONSE_S)
        self.notify = notify
        self._ending = ending
        self.log_link: Callable[[LinkRecord], None] = lambda _: None
        self._telling: list[Thread] = []  # threads that may still have a line to tell
        self._partition: int | None = None  # the number of the last one

    def on_evicted(self, node: int, incarnation: int, event: NodeEvent) -> None:
        key = f"left out/{node}/{incarnation}"
        if node == self._node:
            self._calls.submit(lambda: self._announcements.post(key, event))
        self._tell_if_first(key, event)

    def on_rumor(self, rumor: Rumor) -> None:
        is_certain = rumor.node == self._node and rumor.is_gone  # a membership passes on no false rumor of its node
        self._calls.submit(lambda: self._liveness.record(rumor, is_certain=is_certain))

    def on_failure(self, failure: Failure) -> None:
        self._calls.submit(lambda: self._ending.decide(Cause(*failure)))

    def on_partition(self, number: int, event: NodeEvent) -> None:
        if number != self._partition:
            self._partition = number
            self._tell_if_first(f"partition/{number}", event)

    def on_bridge(self, node: int, edge: Edge) -> None:
        if node < edge.neighbor:
            line = f"node {node} links with node {edge.neighbor} to bypass missing nodes"
            self._tell_if_first(uuid4().hex, NodeEvent(line))

    def on_link_closed(self, record: LinkRecord) -> None:
        self.log_link(record)

    def _tell_if_first(self, key: str, event: NodeEvent) -> None:
        """Tell the user an event in a thread, after all earlier ones, unless another rank has claimed the key."""
        is_first = self._calls.submit(lambda: self._announcements.claim(key))
        earlier = [*filter(Thread.is_alive, self._telling)]

        def tell() -> None:
            must_tell = _wait_for_answer(is_first) is not False
            for thread in earlier:
                thread.join()
            if must_tell:
                self.notify(event)

        thread = Thread(target=tell, name="recorder", daemon=True)
        thread.start()
        self._telling = [*earlier, thread]

    def find_failure(self) -> Failure | None:
        """Return the first error that is known to end the run, or None. Waits until earlier writes are in the store."""
        cause = _wait_for_answer(self._calls.submit(self._ending.find_failure))
        return None if cause is None else Failure(cause.exit_code, cause.text, cause.rank or 0)

    def flush(self) -> None:
        """Wait until the user has been told all lines."""
        for thread in self._telling:
            thread.join()


def _wait_for_answer(answer: Future[T]) -> T | None:
    """Return the result of a call of the store; None if the store has failed, or does not answer in time."""
    try:
        return answer.result(RESPONSE_S)
    except (StoreError, TimeoutError):
        return None


def announce_linked(store: Store, rank: int) -> None:
    """Report to the launcher that a rank has its links: from now on the others go on without it if it fails."""
    store.set(f"linked/{rank}", "1")


def was_linked(store: Store, rank: int) -> bool:
    """Whether an earlier process of a rank had its links, so that this one rejoins a running job."""
    return bool(store.check([name_record(store, "linked", rank)]))


def are_all_linked(store: Store, size: int) -> bool:
    """Whether all `size` ranks of the job have made their links."""
    return bool(store.check([name_record(store, "linked", rank) for rank in range(size)]))
