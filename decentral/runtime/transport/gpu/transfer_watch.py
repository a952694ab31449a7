"""Detects a neighbor that is lost during a transfer on the GPU, for which the host does not wait.

A thread that waits for the GPU, as in `loss.item()`, also waits for all earlier transfers, and cannot be interrupted.
So a watching thread checks the deadline of the oldest unfinished transfer. Aborting an overdue transfer would let the
training thread go on with numbers that never arrived, so the process ends instead.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event, Thread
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
        handled_until: a time of `monotonic` until which the watch leaves the deadline to the training thread.
        round: the round in which it began, once `TransferWatch.add` has been told.
    """

    done: StreamEvent
    handled_until: float = 0.0
    round: int = 0

    def wait(self, timeout_s: float) -> bool:
        """Wait on the host; return whether the transfer is done within `timeout_s` seconds."""
        deadline = monotonic() + timeout_s
        self.handled_until = deadline + CLOSING_S
        while not self.done.query():
            if monotonic() > deadline:
                return False
            sleep(_NAP_S)
        self.handled_until = 0.0
        return True


class _Watched(NamedTuple):
    """A transfer, and what an error message says about it."""

    transfer: Transfer
    began: float
    whom: str
    kind: str
    nbytes: int
    transport: str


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
        self._last_done = 0.0
        self._is_closed = Event()
        self._thread: Thread | None = None

    def add(self, transfer: Transfer, whom: str, round: int, kind: str, nbytes: int, transport: str) -> None:
        """Watch a transfer that has just begun; the other arguments describe it, such as `node 1` and `Post`."""
        transfer.round = round
        self._watched.append(_Watched(transfer, monotonic(), whom, kind, nbytes, transport))
        if self._thread is None:
            self._thread = Thread(target=self._watch, name="decentral transfers", daemon=True)
            self._thread.start()

    def add_computation(self, round: int, kind: str, nbytes: int, transport: str) -> None:
        """Watch all work that is queued on the GPU so far, which includes torch's own collectives, such as DDP's."""
        if self._stream is not None:
            with self._stream.activate():
                self.add(Transfer(self._stream.record_event()), "all nodes", round, kind, nbytes, transport)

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
        """Forget finished transfers; return an error if the oldest of the others is overdue."""
        while self._watched and self._watched[0].transfer.done.query():
            self._watched.popleft()
            self._last_done = monotonic()
        if not self._watched:
            self.waits_since = None
            return None
        oldest = self._watched[0]
        now = monotonic()
        since = max(oldest.began, self._last_done)
        self.waits_since = since
        handled_until = max(watched.transfer.handled_until for watched in self._watched.copy())
        if now < max(since + self._run.allowed_s(oldest.nbytes) + GRACE_S, handled_until):
            return None
        return LostNeighborError(
            f"node {self._run.node} waited {now - since:.1f} s for {oldest.whom} in round {oldest.transfer.round} "
            f"({oldest.kind}, {decimal(oldest.nbytes)}, {oldest.transport})"
        )

    def close(self) -> None:
        """Stop watching."""
        self._is_closed.set()
        if self._thread is not None:
            self._thread.join(CLOSING_S)
        self.waits_since = None
