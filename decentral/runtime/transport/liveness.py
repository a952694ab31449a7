"""Record of the ranks that take part in a job, in its store, for supervisors and collectives; no step waits for it.

A rank that comes back after a failure has a higher incarnation number than before. An incarnation
that was declared dead stays dead: the links to it are closed, so nothing that it sent late is used.
"""

from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from threading import Thread
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.activity import RESPONSE_S
from decentral.runtime.transport.edges import LinkRecord, Listener
from decentral.runtime.transport.timed_store import StoreCalls


class Incarnation(NamedTuple):
    """One life of a rank: its number, and the first round in which it takes part; 0 and -1 from the start."""

    number: int
    first_round: int


class Return(NamedTuple):
    """How a node comes back: the round that it goes on with, and the snapshot of a neighbor."""

    round: int
    snapshot: bytes | None  # None if the node has only skipped rounds, and keeps its own state


class Liveness:
    """Record of the incarnations of all ranks, and which are dead.

    Args:
        store: of the job; the launcher uses it, too.
        notify: called with lines for the user.
    """

    def __init__(self, store: Store, notify: Callable[[str], None] = lambda _: None) -> None:
        self._store, self.notify = store, notify
        self._dead: set[tuple[int, int]] = set()  # known ones, rank and number

    def read(self, rank: int) -> Incarnation:
        """Return the latest incarnation of a rank."""
        if not self._store.check([f"incarnation/{rank}"]):
            return Incarnation(0, -1)
        number, first_round = self._store.get(f"incarnation/{rank}").decode().split()
        return Incarnation(int(number), int(first_round))

    def find_last_number(self, rank: int) -> int:
        """Return the highest incarnation number that a rank has had, or has tried to come back with."""
        number = self.read(rank).number
        while self.is_dead(rank, number + 1):
            number += 1
        return number

    def begin(self, rank: int, incarnation: Incarnation) -> None:
        """Report to all ranks that one takes part again, unless this incarnation or a later one has begun."""
        known, new = "", f"{incarnation.number} {incarnation.first_round}"
        while not known or int(known.split()[0]) < incarnation.number:
            known = self._store.compare_set(f"incarnation/{rank}", known, new).decode()

    def declare_dead(self, rank: int, number: int | None = None, report: str = "") -> bool:
        """Report to all ranks that an incarnation of a rank is dead; return False if that was known.

        Args:
            number: of the incarnation; the latest by default.
            report: a line for the user, unless another rank was first.
        """
        number = self.read(rank).number if number is None else number
        is_first = (rank, number) not in self._dead and self.report_once(f"dead/{rank}/{number}", report)
        self._dead.add((rank, number))
        return is_first

    def report_once(self, key: str, report: str) -> bool:
        """Set a key and tell the user, unless another rank has set it; return whether this one has."""
        is_first = bool(self._store.add(key, 1) == 1)
        if is_first and report:
            self.notify(report)
        return is_first

    def is_dead(self, rank: int, number: int | None = None) -> bool:
        """Whether an incarnation of a rank was declared dead; the latest by default."""
        number = self.read(rank).number if number is None else number
        if (rank, number) not in self._dead and self._store.check([f"dead/{rank}/{number}"]):
            self._dead.add((rank, number))
        return (rank, number) in self._dead

    def find_absent(self, ranks: Collection[int], round: int) -> set[int]:
        """Return those of some ranks that take no part in what all do together after a round."""
        absent = set()
        for rank in ranks:
            incarnation = self.read(rank)
            if self.is_dead(rank, incarnation.number) or round < incarnation.first_round:
                absent.add(rank)
        return absent


class Recorder(Listener):
    """Writes the decisions of one rank's membership to the record as far as the store answers, and tells the user.

    Of the ranks that decide the same, the first to record it tells the user; without the store, all do.

    Args:
        calls: through which this rank's collectives read the record, and so find all that it has decided.
        has_failed: returns True if a rank has reported an error that ends the run.

    Attributes:
        incarnation: of this rank.
        on_dead: called with that number if the record says that it is dead.
        log_link: called with the record of each link.
    """

    def __init__(
        self, rank: int, store: Store, calls: StoreCalls, notify: Callable[[str], None], has_failed: Callable[[], bool]
    ) -> None:
        self._rank, self._liveness, self._calls = rank, Liveness(store), calls
        self._notify, self._has_failed, self.incarnation = notify, has_failed, 0
        self.on_dead: Callable[[int], None] = lambda _: None
        self.log_link: Callable[[LinkRecord], None] = lambda _: None
        self._telling: list[Thread] = []
        self._partition: int | None = None

    def on_left_out(self, node: int, incarnation: int, line: str) -> None:
        own = self.incarnation

        def record() -> bool:
            # A rank that was cut off has lost all its neighbors, which must not count once it reaches the store again.
            if node != self._rank and self._liveness.is_dead(self._rank, own):
                self.on_dead(own)
                return False
            return self._liveness.declare_dead(node, incarnation)

        self._tell_if_first(record, line)

    def on_back(self, node: int, incarnation: int, first_round: int) -> None:
        if node == self._rank:
            self.incarnation = incarnation
        self._calls.submit(lambda: self._liveness.begin(node, Incarnation(incarnation, first_round)))

    def on_partition(self, number: int, line: str) -> None:
        if number != self._partition:
            self._partition = number
            self._tell_if_first(lambda: self._liveness.report_once(f"partition/{number}", ""), line)

    def on_link_closed(self, record: LinkRecord) -> None:
        self.log_link(record)

    def _tell_if_first(self, record: Callable[[], bool], line: str) -> None:
        is_first, earlier = self._calls.submit(record), [*filter(Thread.is_alive, self._telling)]

        def tell() -> None:
            must_tell = _wait_for_answer(is_first, default=True)
            for thread in earlier:
                thread.join()
            if must_tell:
                self._notify(line)

        thread = Thread(target=tell, name="recorder", daemon=True)
        thread.start()
        self._telling = [*earlier, thread]

    def has_run_failed(self) -> bool:
        """Whether a rank is known to have reported an error that ends the run."""
        return _wait_for_answer(self._calls.submit(self._has_failed), default=False)

    def flush(self) -> None:
        """Wait until the user has been told all."""
        for thread in self._telling:
            thread.join()


def _wait_for_answer(answer: Future[bool], default: bool) -> bool:
    with suppress(RuntimeError, TimeoutError):
        return answer.result(RESPONSE_S)
    return default


def announce_linked(store: Store, rank: int) -> None:
    """Report to the launcher that a rank has its links: from now on the others go on without it if it fails."""
    store.set(f"linked/{rank}", "1")


def was_linked(store: Store, rank: int) -> bool:
    """Whether an earlier process of a rank had its links, so that this one comes back to a running job."""
    return bool(store.check([f"linked/{rank}"]))


def are_all_linked(store: Store, size: int) -> bool:
    """Return True if all ranks have their links."""
    return bool(store.check([f"linked/{rank}" for rank in range(size)]))
