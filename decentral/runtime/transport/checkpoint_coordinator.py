"""Coordinates checkpoints: all nodes agree on one round, without a barrier and without a query of the store per round.

Each rank has a listener, a thread that sleeps in the store until a message for its rank arrives. On a request:

    1. node 0's listener asks every listener for the round of its node;
    2. each answers with that round, and its node begins no further one until step 4;
    3. node 0's listener publishes T, the highest answer + 1: the first round that no node has begun;
    4. the nodes go on, and each saves its checkpoint when it reaches T.

Listeners answer while their node computes or waits for a neighbor, so no node waits for another node's round; it may be
held up between two rounds for the milliseconds of the exchange. Nodes may be any number of rounds apart, so this works
for every graph and every algorithm.
"""

import warnings
from collections.abc import Callable, Mapping
from enum import IntEnum
from threading import Condition

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.transport.store_mailbox import StoreMailbox
from decentral.runtime.transport.timed_store import TimedStore, wait_for_keys

ANSWER_S = 5.0
"""Seconds that a listener may take to answer; it needs the interpreter for microseconds."""


class CheckpointRequest(IntEnum):
    """Action between two rounds."""

    NOTHING = 0
    SAVE = 1
    STOP = 2


class CheckpointCoordinator:
    """One rank's part in agreeing on a round, and in completing a checkpoint.

    Args:
        store: store of this run, under a prefix that nothing else uses.
        timeout_s: seconds that the nodes may take to reach the agreed round.
        complete_checkpoint: called on node 0's listener with a round and the reports by rank, once all nodes have
            written their files; completes the checkpoint and returns a text for the others.
        on_complete: called with the round and that text on every other listener.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout_s: float,
        complete_checkpoint: Callable[[int, Mapping[int, str]], str],
        on_complete: Callable[[int, str], None],
    ) -> None:
        self._main = TimedStore(lambda: store, timeout_s)
        self._mailbox = StoreMailbox("agreement", store, rank, self._handle, self._fail)
        self._own = self._mailbox.store
        self._rank, self._size, self._timeout_s = rank, size, timeout_s
        self._complete_checkpoint, self._on_complete = complete_checkpoint, on_complete
        self._changed = Condition()
        self._round = -1  # of this node
        self._held = False
        self._agreed: dict[int, CheckpointRequest] = {}
        self._refused = 0
        self._whole = -1
        self._failure: Exception | None = None
        self._asked = 0
        self._leaving = False

    def start(self, round: int) -> None:
        """Start listening; `round` is the first that this node will run."""
        self._round = round - 1
        self._mailbox.start()

    def begin_round(self, round: int) -> CheckpointRequest:
        """Begin a round, and return what was agreed for it.

        Raises:
            LostNeighborError: node 0 held this node up and published no decision in time.
            OSError: a checkpoint could not be written.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: not self._held, self._timeout_s + ANSWER_S):
                raise LostNeighborError(f"node {self._rank} waited in vain for node 0 to choose a round to checkpoint")
            if isinstance(self._failure, OSError):
                raise self._failure
            self._round = round
            return self._agreed.get(round, CheckpointRequest.NOTHING)

    def get_request(self, round: int) -> CheckpointRequest:
        """Return what this node knows to be agreed for a round that it has not begun."""
        with self._changed:
            return self._agreed.get(round, CheckpointRequest.NOTHING)

    def request_checkpoint(self, request: CheckpointRequest, round: int) -> bool:
        """Request a checkpoint of this or a later round, before `begin_round`; return True if one is agreed on.

        Raises:
            LostNeighborError: node 0 cannot be reached.
        """
        with self._changed:
            refused = self._refused
            if self._is_agreed(request, round):
                return True
        self._mailbox.post(0, f"ask {request:d} {round}")
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_agreed(request, round) or self._refused > refused, self._timeout_s + ANSWER_S
            )
            return self._is_agreed(request, round)

    def report_written(self, round: int, report: str) -> None:
        """Report to node 0 that this node's files of a round are on the disk; raises LostNeighborError."""
        try:
            self._main.set(f"written/{round}/{self._rank}", report)
        except RuntimeError as error:
            raise LostNeighborError(f"node {self._rank} cannot reach node 0 through the store") from error
        if self._rank == 0:
            self._mailbox.post(0, f"collect {round}")

    def wait_until_complete(self, round: int) -> None:
        """Wait until the checkpoint of a round is complete.

        Raises:
            LostNeighborError: a node did not write its part in time.
            OSError: a part could not be written.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._whole >= round or self._failure is not None, 3 * self._timeout_s)
            if self._whole >= round:
                return
        raise self._failure or LostNeighborError(
            f"node {self._rank} waited {3 * self._timeout_s:g} s in vain for the checkpoint of round {round}"
        )

    def close(self, graceful: bool) -> None:
        """Stop listening; if `graceful`, first finish what has begun."""
        self._leaving = not graceful
        self._mailbox.close(self._timeout_s if graceful else ANSWER_S)

    def _fail(self, error: Exception) -> None:
        """Record why the listener ended."""
        lost = LostNeighborError(f"node {self._rank} lost the store in which the nodes agree: {error}")
        with self._changed:
            self._failure, self._held = error if isinstance(error, DecentralError | OSError) else lost, False
            self._refused += 1
            self._changed.notify_all()

    def _handle(self, message: str) -> None:
        verb, *words = message.split(maxsplit=2)
        match verb, words:
            case "ask", [request, round]:
                self._agree(CheckpointRequest(int(request)), int(round))
            case "where", [number]:
                self._own.set(f"at/{number}/{self._rank}", str(self._hold()))
            case "agreed", [round, request]:
                self._release(int(round), CheckpointRequest(int(request)))
            case "refused", []:
                self._release(None, CheckpointRequest.NOTHING)
            case "collect", [round]:
                self._collect(int(round))
            case "whole", [round, text]:
                self._on_complete(int(round), text)
                self._own.set(f"told/{round}/{self._rank}", "")
                self._mark_complete(int(round))

    def _hold(self) -> int:
        with self._changed:
            self._held = True
            return self._round

    def _release(self, round: int | None, request: CheckpointRequest) -> None:
        with self._changed:
            self._held = False
            if round is None:
                self._refused += 1
            else:
                self._agreed[round] = max(request, self._agreed.get(round, CheckpointRequest.NOTHING))
            self._changed.notify_all()

    def _mark_complete(self, round: int) -> None:
        with self._changed:
            self._whole = max(round, self._whole)
            self._changed.notify_all()

    def _is_agreed(self, request: CheckpointRequest, round: int) -> bool:
        """Return True if an agreed request covers this one: after a signal, all ranks request the same."""
        return any(
            agreed_round >= round and agreed_request >= request for agreed_round, agreed_request in self._agreed.items()
        )

    def _agree(self, request: CheckpointRequest, round: int) -> None:
        with self._changed:
            if self._is_agreed(request, round):
                return
        self._asked += 1
        for rank in range(1, self._size):
            self._mailbox.reply(rank, f"where {self._asked}")
        rounds = self._collect_answers(f"at/{self._asked}", self._hold())
        outcome = "refused" if rounds is None else f"agreed {max(rounds) + 1} {request:d}"
        for rank in range(1, self._size):
            self._mailbox.reply(rank, outcome)
        self._release(None if rounds is None else max(rounds) + 1, request)

    def _collect_answers(self, prefix: str, own: int) -> list[int] | None:
        keys = [f"{prefix}/{rank}" for rank in range(1, self._size)]
        if not self._wait_for_keys(keys, ANSWER_S):
            return None
        return [own, *(int(self._own.get(key)) for key in keys)]

    def _wait_for_keys(self, keys: list[str], timeout_s: float) -> bool:
        return wait_for_keys(self._own, keys, timeout_s, lambda: self._leaving)

    def _collect(self, round: int) -> None:
        keys = [f"written/{round}/{rank}" for rank in range(self._size)]
        if not self._wait_for_keys(keys, self._timeout_s):
            warnings.warn(f"the checkpoint of round {round} is incomplete: a node did not write its part", stacklevel=2)
            return
        reports = {rank: self._own.get(key).decode() for rank, key in enumerate(keys)}
        text = self._complete_checkpoint(round, reports)
        for rank in range(1, self._size):
            self._mailbox.reply(rank, f"whole {round} {text}")
        # Node 0 may host the store: it must not exit before the others have read this.
        self._wait_for_keys([f"told/{round}/{rank}" for rank in range(1, self._size)], ANSWER_S)
        self._mark_complete(round)
