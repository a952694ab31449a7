"""How ranks learn of each other's numbers of steps, and why one of them is gone.

A rank that has left its training loop, to evaluate or to join the others, does not answer its neighbors' rounds. It
asks in the store how many rounds others have begun. A thread of each rank looks there for questions while a round waits
for a neighbor, also on the GPU, and else every few seconds: the loop may wait in a collective of its own.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle
from threading import Event, Thread
from time import monotonic, sleep
from typing import Protocol

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.store.operations import is_first_to_ask, raise_number, read_number

LOOK_S = 0.25
"""Seconds that a round may wait before this rank looks for questions, and between two looks."""
IDLE_LOOKS = 8
"""While no round waits, only every so-manyth look goes to the store."""
NOTICE_S = 60.0
"""Seconds that a round may wait before a line says so."""
SAME_NUMBER = "take the same number on every rank, or call decentral.finish_steps(model) after the last one"


class Rounds(Protocol):
    """The rounds of one model on this node.

    Attributes:
        committed: number of rounds that neighbors take part in, or will.
        step_count: number of steps that this process has begun, whatever state it has loaded.
        waits_since: `monotonic()` when the node began to communicate, if it does so now.
    """

    @property
    def committed(self) -> int: ...
    @property
    def step_count(self) -> int: ...
    @property
    def waits_since(self) -> float | None: ...


class StepCounts:
    """The rounds that ranks have begun, by model.

    Args:
        store: for these counts alone.
        list_rounds: returns the rounds of each wrapped model that still exists, by the model's number.
        timeout_s: how long a round waits for a neighbor, for the notice.

    Attributes:
        is_asked: whether another rank wants to know the counts, which this one then publishes in each round.
    """

    def __init__(
        self, store: Store, node: int, list_rounds: Callable[[], Mapping[int, Rounds]], timeout_s: float
    ) -> None:
        self._store = store
        self._node = node
        self._list_rounds = list_rounds
        self._timeout_s = timeout_s
        self.is_asked = False
        self._is_over = Event()
        self._thread: Thread | None = None
        self._reported: float | None = None  # when the last reported wait began
        self._watches: dict[int, TransferWatch] = {}  # by the model's number
        self._published_steps: dict[int, int] = {}  # by the model's number

    def follow(self, number: int, watch: TransferWatch, neighbors: Sequence[int]) -> None:
        """Count a model's unfinished transfers on a GPU as waits of its rounds."""
        self._watches[number] = watch
        watch.explain = partial(self.explain_loss, number=number, neighbors=neighbors)

    def start(self) -> None:
        """Look for questions from now on, until `stop`."""
        if self._thread is None:
            self._thread = Thread(target=self._watch, name="decentral step counts", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        self._is_over.set()
        if self._thread is not None:
            self._thread.join(timeout=1.0)  # it may ask a store whose host is gone

    def _watch(self) -> None:
        with suppress(RuntimeError):  # the store may have ended with its process
            for is_due in cycle([False] * (IDLE_LOOKS - 1) + [True]):
                if self._is_over.wait(LOOK_S):
                    return
                self._look()
                if is_due:
                    self.publish()

    def _look(self) -> None:
        """Look for questions if a round waits."""  # Here, since a variable of `_watch` would keep models alive.
        waits = {
            since: each.committed
            for number, each in self._list_rounds().items()
            for since in (each.waits_since, self._watches[number].waits_since)
            if since is not None
        }
        if waits and monotonic() - min(waits) > LOOK_S:
            self.publish()
            self._report(min(waits), waits[min(waits)])

    def _report(self, since: float, number: int) -> None:
        """Report a long wait, once for all ranks that wait in this round."""
        if (waited_s := monotonic() - since) < NOTICE_S or since == self._reported:
            return
        self._reported = since
        if is_first_to_ask(self._store, f"notices/{number}"):
            line = (
                f"node {self._node} has waited {waited_s:.0f} s for a neighbor in step {number}, and fails "
                f"after {self._timeout_s:g} s (timeout_s of decentral.init)"
            )
            log_event(logging.WARNING, "long_wait", line, node=self._node, round=number, waited_s=waited_s)

    def publish(self) -> None:
        """Publish the counts of all models, if another rank asks for them."""
        self.is_asked = self._store.add("questions", 0) > 0
        if self.is_asked:
            for number, rounds in self._list_rounds().items():
                raise_number(self._store, f"begun/{number}", rounds.committed)
                raise_number(self._store, f"steps/{number}", rounds.step_count)
                if self._published_steps.get(number) != rounds.step_count:
                    self._published_steps[number] = rounds.step_count
                    self._store.add(f"watched steps/{number}", 1)

    def read_watched_steps(self, number: int) -> int:
        """Return how many steps of a model all ranks together have taken while one of them was within `ask`."""
        return self._store.add(f"watched steps/{number}", 0)

    def read_steps(self, number: int) -> int:
        """Return the largest `step_count` of a model that a rank has published; call it within `ask`."""
        return read_number(self._store, f"steps/{number}")

    def forget_rounds(self, number: int) -> None:
        """Forget the published rounds of a model, which has gone back to an earlier state."""
        self._store.set(f"begun/{number}", "0")

    def has_ended(self, number: int) -> bool:
        """Return whether a node has ended in peace."""
        return self._store.check([f"ended/{number}"])

    def report_end(self, number: int, rounds: int) -> None:
        """Report that this node ends in peace, after so many rounds of a model."""
        with suppress(RuntimeError):
            self._store.set(f"ended/{number}/{self._node}", str(rounds))
            self._store.set(f"ended/{number}", f"node {self._node} has ended after {rounds} steps")

    def report_failure(self, summary: str) -> None:
        """Report an error that ends this node, unless another node has reported one before."""
        with suppress(RuntimeError):
            self._store.compare_set("failure", "", f"node {self._node} failed: {summary}")

    def find_failure(self) -> str | None:
        """Return the first error that a node reported, as `node 1 failed: ValueError: ...`, or None."""
        with suppress(RuntimeError):
            return self._store.get("failure").decode() if self._store.check(["failure"]) else None
        return None

    def check_others(self, number: int, place: str) -> None:
        """Raise LostNeighborError if a node has ended, which this one waits for in `place`."""
        reason = self.find_failure()
        if reason is None and self._store.check([key := f"ended/{number}"]):
            reason = self._store.get(key).decode()
        if reason is not None:
            raise LostNeighborError(f"node {self._node} waits in {place} for all others, but {reason}")

    def explain_loss(self, error: LostNeighborError, number: int, neighbors: Sequence[int]) -> LostNeighborError:
        """Return the error of a round that lost a neighbor, with the reason if that neighbor has reported one."""
        if (failure := self.find_failure()) is not None:
            return LostNeighborError(f"node {self._node} ends, since {failure}")
        with suppress(RuntimeError):
            for neighbor in neighbors:
                if self._store.check([key := f"ended/{number}/{neighbor}"]):
                    return LostNeighborError(
                        f"node {neighbor} has ended after {int(self._store.get(key))} steps, and node {self._node} "
                        f"takes more; {SAME_NUMBER}"
                    )
        return error

    def explain_lost_collective(self, error: LostNeighborError, nodes: Sequence[int]) -> LostNeighborError | None:
        """Return why a collective of torch lost a node; None if neither an error nor a wrapped model explains it."""
        for number, rounds in self._list_rounds().items():
            if rounds.waits_since is not None:
                return self.explain_loss(error, number, nodes)
        return None if self.find_failure() is None else self.explain_loss(error, 0, nodes)

    @contextmanager
    def ask(self) -> Iterator[Callable[[int], int]]:
        """Yield a function that returns the largest number of rounds of a model that a training rank has begun."""
        self._store.add("questions", 1)
        try:
            yield lambda number: read_number(self._store, f"begun/{number}")
        finally:
            self._store.add("questions", -1)


def poll(condition: Callable[[], bool], for_s: float) -> bool:
    """Return True as soon as a condition in the store holds, False if it does not within `for_s` seconds."""
    began = monotonic()
    while not condition():
        waited_s = monotonic() - began
        if waited_s > for_s:
            return False
        sleep(choose_pause(waited_s))
    return True


def choose_pause(waited_s: float) -> float:
    """Return the seconds until the next look at the store: a twentieth of those already waited, from 0.5 to 100 ms."""
    return min(max(waited_s / 20, 5e-4), 0.1)
