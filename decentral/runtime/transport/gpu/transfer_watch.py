"""Keeps the deadlines of transfers on the GPU, for which the host does not wait when it begins them.

A stream performs its transfers in order, so only the oldest unfinished one has a deadline, as `deadlines.py` gives it.
The training thread checks it in `TransferWatch.wait`, and raises an error.

A thread that waits for the GPU elsewhere, as in `loss.item()`, also waits for all earlier transfers, and cannot be
interrupted. So a watching thread checks the same deadline. Aborting an overdue transfer would let the training thread
go on with numbers that never arrived, so the process ends instead.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from threading import Event, Lock, Thread
from time import monotonic, sleep
from typing import NamedTuple

from rich.filesize import decimal

from decentral.errors import LostNeighborError
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.devices import allow_calls_during_capture
from decentral.runtime.transport.gpu.streams import CommStream, StreamEvent

LOOK_S = 0.1
"""Seconds between two checks of the deadline."""
GRACE_S = 1.0
"""Seconds beyond a deadline in which the training thread may begin to wait for the transfer itself."""
CLOSING_S = 10.0
"""Seconds in which a training thread that has given up waiting may report that, and close its links."""
ROUNDS_AHEAD = 2
"""The most rounds whose transfers may be unfinished when the host begins another exchange."""
_NAP_S = 1e-4

Explain = Callable[[LostNeighborError], LostNeighborError]
"""Adds to an error what other ranks have stored about its cause."""
EndProcess = Callable[[LostNeighborError, Explain], None]
"""Reports the error of an overdue transfer, and ends the process."""


@dataclass(slots=True)
class Transfer:
    """A transfer on a stream.

    Attributes:
        done: the event that the stream reaches when the transfer is complete.
        is_abandoned: whether the node has given up waiting for it, so that its process group must be aborted.
    """

    done: StreamEvent
    is_abandoned: bool = False

    def wait(self, timeout_s: float) -> bool:
        """Wait for a transfer that no `TransferWatch` has; return whether it is done within `timeout_s` seconds."""
        deadline = monotonic() + timeout_s
        while not self.done.query():
            if monotonic() > deadline:
                return False
            sleep(_NAP_S)
        return True


class _Watched(NamedTuple):
    """A transfer, the seconds that it may take, and what an error message says about it."""

    transfer: Transfer
    began: float
    allowed_s: float
    whom: str
    round: int
    details: str


class TransferWatch:
    """The unfinished transfers of one node in one run, in the order of their stream.

    Args:
        stream: the stream on which the transfers run; None if the node has none.
        end_process: called by the watching thread if a transfer is overdue.

    Attributes:
        waits_since: the time of `monotonic` at which the oldest unfinished transfer became the oldest; None if all
            transfers are finished.
        explain: the function that `end_process` is given.
    """

    def __init__(self, run: RunInfo, stream: CommStream | None = None, end_process: EndProcess | None = None) -> None:
        self._run = run
        self._stream = stream
        self._end_process = end_process
        self.waits_since: float | None = None
        self.explain: Explain = lambda error: error
        self._watched: deque[_Watched] = deque()
        self._rounds: deque[tuple[int, Transfer]] = deque(maxlen=ROUNDS_AHEAD + 1)  # each one's last transfer
        self._lock = Lock()  # of `_watched`
        self._last_done = 0.0
        self._handled_until = 0.0  # until which the watching thread leaves the deadline to the training thread
        self._is_closed = Event()
        self._thread: Thread | None = None

    def add(self, transfer: Transfer, whom: str, round: int, kind: str, nbytes: int, transport: str) -> None:
        """Watch a transfer that has just begun; the other arguments describe it, such as `node 1` and `Post`."""
        details = f"{kind}, {decimal(nbytes)}, {transport}"
        watched = _Watched(transfer, monotonic(), self._run.allowed_s(nbytes), whom, round, details)
        with self._lock:
            self._watched.append(watched)
        if self._rounds and self._rounds[-1][0] == round:
            self._rounds.pop()
        self._rounds.append((round, transfer))
        if self._thread is None:
            self._thread = Thread(target=self._watch, name="decentral transfers", daemon=True)
            self._thread.start()

    def add_computation(self, round: int, kind: str, nbytes: int, transport: str) -> None:
        """Watch all work that is queued on the GPU so far, which includes torch's own collectives, such as DDP's."""
        if self._stream is not None:
            with self._stream.activate():
                self.add(Transfer(self._stream.record_event()), "all nodes", round, kind, nbytes, transport)

    def wait(self, transfer: Transfer) -> None:
        """Wait in the training thread for a transfer that has been added.

        Raises:
            LostNeighborError: it, or a transfer before it, is overdue.
        """
        self._handled_until = inf
        error = None
        try:
            while not transfer.done.query():
                if (error := self._find_overdue(0.0)) is not None:
                    self._abandon()
                    raise error
                sleep(_NAP_S)
        finally:
            self._handled_until = 0.0 if error is None else monotonic() + CLOSING_S

    def _abandon(self) -> None:
        with self._lock:
            for watched in self._watched:
                watched.transfer.is_abandoned = True

    def limit_lead(self) -> None:
        """Wait until at most ROUNDS_AHEAD rounds have unfinished transfers; raises as `wait`."""
        if len(self._rounds) > ROUNDS_AHEAD:
            self.wait(self._rounds[0][1])
            self._rounds.popleft()

    def synchronize(self) -> None:
        """Wait until all transfers are finished; raises as `wait`."""
        if self._rounds:
            self.wait(self._rounds[-1][1])

    def _watch(self) -> None:
        allow_calls_during_capture()
        while not self._is_closed.wait(LOOK_S):
            try:
                error = self._look()
            except RuntimeError:  # the GPU has failed, which the training thread learns from its next call
                return
            if error is not None and self._end_process is not None:
                self._end_process(error, self.explain)
                return

    def _look(self) -> LostNeighborError | None:
        """Return the error of an overdue transfer, unless the training thread raises it."""
        error = self._find_overdue(GRACE_S)
        return None if monotonic() < self._handled_until else error

    def _find_overdue(self, grace_s: float) -> LostNeighborError | None:
        """Forget finished transfers; return an error if the oldest of the others is `grace_s` past its deadline."""
        with self._lock:
            while self._watched and self._watched[0].transfer.done.query():
                self._watched.popleft()
                self._last_done = monotonic()
            if not self._watched:
                self.waits_since = None
                return None
            oldest = self._watched[0]
            self.waits_since = max(oldest.began, self._last_done)
            waited_s = monotonic() - self.waits_since
        if waited_s < oldest.allowed_s + grace_s:
            return None
        return LostNeighborError(
            f"node {self._run.node} waited {waited_s:.1f} s for {oldest.whom} in round {oldest.round} "
            f"({oldest.details})"
        )

    def close(self) -> None:
        """Stop watching."""
        self._is_closed.set()
        if self._thread is not None:
            self._thread.join(CLOSING_S)
        self.waits_since = None
