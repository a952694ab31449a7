"""Lets the ranks of a user's script learn how many steps the others have taken, and why a rank is gone.

A rank that has left its training loop, to evaluate or to finish, no longer answers its neighbors' rounds, so it must
learn whether they wait for it. It posts a question in the store (`StepCounts.ask`), and the other ranks then publish
their counts. A question has no content: the store only counts the ranks that are asking. Of the published counts it
keeps the largest, and not one for each rank.

There are two counts (see `Rounds`). `finish_steps` reads the rounds, to take part in those that others have begun. A
rank that waits for all others reads the steps, to notice that they have trained on instead of coming.

A background thread of each rank looks for questions. It looks often while a round waits for a neighbor, also on the
GPU. Otherwise it looks every few seconds, since the script may be waiting in a collective of its own.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from threading import Event, Thread
from time import monotonic, sleep
from typing import Protocol

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import is_first_to_ask, raise_number, read_number

LOOK_S = 0.25
"""Seconds that a round may wait before this rank looks for questions, and between two looks."""
IDLE_LOOKS = 8
"""While no round waits, the store is read only once in this number of looks."""
NOTICE_S = 60.0
"""Seconds that a round may wait before a warning is logged."""
SAME_NUMBER = "take the same number on every rank, or call decentral.finish_steps(model) after the last one"


class Rounds(Protocol):
    """What `StepCounts` reads of the progress of one wrapped model on this node.

    Attributes:
        committed: number of rounds that the neighbors take part in: the completed rounds, and any round under way.
        step_count: number of steps that this process has begun. Loading a checkpoint does not change it.
        waits_since: `monotonic()` time at which the node began to communicate; None if it is not communicating.
    """

    @property
    def committed(self) -> int: ...
    @property
    def step_count(self) -> int: ...
    @property
    def waits_since(self) -> float | None: ...


class StepCounts:
    """Publishes this rank's counts of rounds and steps on request, and reads the counts and the fate of other ranks.

    Counts are kept for each wrapped model. The argument `number` of the methods is the number of the model in the job.

    Args:
        store: a part of the job's store that holds only these counts.
        node: number of this node.
        list_rounds: returns the rounds of each wrapped model that still exists, by the model's number.
        timeout_s: how long a round may wait for a neighbor; only quoted in the warning about a long wait.

    Attributes:
        is_asked: whether another rank wanted the counts at the last look. The training loop then calls `publish` in
            each round.
    """

    def __init__(
        self, store: Store, node: int, list_rounds: Callable[[], Mapping[int, Rounds]], timeout_s: float
    ) -> None:
        self._store = store
        self._node = node
        self._list_rounds = list_rounds
        self._timeout_s = timeout_s
        self.is_asked = False
        self._is_stopped = Event()
        self._thread: Thread | None = None
        self._reported_since: float | None = None  # when the last reported wait began
        self._watches: dict[int, TransferWatch] = {}  # by the model's number
        self._published_steps: dict[int, int] = {}  # by the model's number

    def follow(self, number: int, watch: TransferWatch, neighbors: Sequence[int]) -> None:
        """Register the watch over a model's GPU transfers, so that an unfinished transfer counts as a waiting round.

        Every wrapped model needs this call, also without a GPU. It also lets the watch say why a neighbor was lost.
        """
        self._watches[number] = watch
        watch.explain = partial(self.explain_loss, number=number, neighbors=neighbors)

    def start(self) -> None:
        """Start the background thread that looks for questions, unless it runs already."""
        if self._thread is None:
            self._thread = Thread(target=self._watch, name="decentral step counts", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop the background thread."""
        self._is_stopped.set()
        if self._thread is not None:
            self._thread.join(timeout=1.0)  # the thread may hang in a call to a store whose host is gone

    def _watch(self) -> None:
        with suppress(StoreError):  # the store may have ended with its process
            for look in count(1):
                if self._is_stopped.wait(LOOK_S):
                    return
                self._look()
                if look % IDLE_LOOKS == 0:
                    self.publish()

    def _look(self) -> None:
        """Answer questions if a round has waited for longer than `LOOK_S`."""
        # This is not part of `_watch`, whose local variables would keep the models alive between looks.
        waiting_rounds = {  # by the time at which the wait began
            since: rounds.committed
            for number, rounds in self._list_rounds().items()
            for since in (rounds.waits_since, self._watches[number].waits_since)
            if since is not None
        }
        if not waiting_rounds:
            return
        earliest = min(waiting_rounds)
        if monotonic() - earliest > LOOK_S:
            self.publish()
            self._warn_of_long_wait(earliest, waiting_rounds[earliest])

    def _warn_of_long_wait(self, since: float, round_number: int) -> None:
        """Log a warning about a long wait. Of all ranks that wait in the same round, only the first logs it."""
        waited_s = monotonic() - since
        if waited_s < NOTICE_S or since == self._reported_since:
            return
        self._reported_since = since
        if is_first_to_ask(self._store, f"notices/{round_number}"):
            line = (
                f"node {self._node} has waited {waited_s:.0f} s for a neighbor in step {round_number}, and fails "
                f"after {self._timeout_s:g} s (timeout_s of decentral.init)"
            )
            log_event(logging.WARNING, "long_wait", line, node=self._node, round=round_number, waited_s=waited_s)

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
        """Return a counter that grows whenever a rank publishes a new `step_count` of a model.

        Ranks publish only while some rank is within `ask`. A rank that waits there compares two readings to learn
        whether the others are still taking steps.
        """
        return self._store.add(f"watched steps/{number}", 0)

    def read_steps(self, number: int) -> int:
        """Return the largest `step_count` of a model that a rank has published; call it within `ask`."""
        return read_number(self._store, f"steps/{number}")

    def forget_rounds(self, number: int) -> None:
        """Reset the published number of rounds of a model. Call this after the model has loaded an earlier state."""
        self._store.set(f"begun/{number}", "0")

    def has_ended(self, number: int) -> bool:
        """Return whether any node has ended normally, and so takes no more steps of a model."""
        return self._store.check([f"ended/{number}"])

    def report_end(self, number: int, rounds: int) -> None:
        """Publish that this node ends normally, after `rounds` rounds of a model."""
        with suppress(StoreError):  # the store may have ended with its process
            self._store.set(f"ended/{number}/{self._node}", str(rounds))
            self._store.set(f"ended/{number}", f"node {self._node} has ended after {rounds} steps")

    def report_failure(self, summary: str) -> None:
        """Report an error that ends this node, unless another node has reported one before."""
        with suppress(StoreError):  # the store may have ended with its process
            self._store.compare_set("failure", "", f"node {self._node} failed: {summary}")

    def find_failure(self) -> str | None:
        """Return the first error that a node reported, as `node 1 failed: ValueError: ...`, or None."""
        with suppress(StoreError):  # the store may have ended with its process
            return self._store.get("failure").decode() if self._store.check(["failure"]) else None
        return None

    def check_others(self, number: int, place: str) -> None:
        """Raise LostNeighborError if any node has failed or ended. Call this repeatedly while waiting for all nodes.

        Args:
            place: the function in which this node waits, for the message.
        """
        reason = self.find_failure()
        if reason is None and self.has_ended(number):
            reason = self._store.get(f"ended/{number}").decode()
        if reason is not None:
            raise LostNeighborError(f"node {self._node} waits in {place} for all others, but {reason}")

    def explain_loss(self, error: LostNeighborError, number: int, neighbors: Sequence[int]) -> LostNeighborError:
        """Return an error that says why a neighbor was lost, or `error` itself if no node has published a reason."""
        if (failure := self.find_failure()) is not None:
            return LostNeighborError(f"node {self._node} ends, since {failure}")
        with suppress(StoreError):  # the store may have ended with its process
            for neighbor in neighbors:
                key = f"ended/{number}/{neighbor}"
                if self._store.check([key]):
                    return LostNeighborError(
                        f"node {neighbor} has ended after {int(self._store.get(key))} steps, and node {self._node} "
                        f"takes more; {SAME_NUMBER}"
                    )
        return error

    def explain_lost_collective(self, error: LostNeighborError, nodes: Sequence[int]) -> LostNeighborError | None:
        """Return an error that says why a collective of torch lost one of `nodes`.

        Return None if no wrapped model is waiting in a round, and no node has reported a failure.
        """
        for number, rounds in self._list_rounds().items():
            if rounds.waits_since is not None:
                return self.explain_loss(error, number, nodes)
        return None if self.find_failure() is None else self.explain_loss(error, 0, nodes)

    @contextmanager
    def ask(self) -> Iterator[Callable[[int], int]]:
        """Within the context, ask the other ranks to publish their counts.

        Yields:
            A function that takes a model's number, and returns the largest number of rounds that a rank has begun.
        """
        self._store.add("questions", 1)
        try:
            yield lambda number: read_number(self._store, f"begun/{number}")
        finally:
            self._store.add("questions", -1)


def poll(condition: Callable[[], bool], for_s: float) -> bool:
    """Call `condition` repeatedly. Return True as soon as it holds, or False after `for_s` seconds."""
    began = monotonic()
    while not condition():
        waited_s = monotonic() - began
        if waited_s > for_s:
            return False
        sleep(choose_pause(waited_s))
    return True


def choose_pause(waited_s: float) -> float:
    """Return the seconds to sleep before polling again: a twentieth of `waited_s`, between 0.5 ms and 100 ms."""
    return min(max(waited_s / 20, 5e-4), 0.1)
