"""Lanes run the stages of several buckets at once, so that one bucket is encoded or added while another travels.

All ranks deal their buckets to the lanes in the same turn, and each lane has its own order of messages to each
neighbor. So nothing that is sent depends on timing.

A *lane* is a thread, or a CUDA stream, that averages one bucket at a time.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import cycle
from queue import SimpleQueue
from threading import Lock, Thread, current_thread
from typing import Protocol

import torch
from torch import Tensor
from torch.futures import Future

from decentral.runtime.transport.deadlines import extend_timeout_s
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.topology.trees.hops import Stage

LANES = 3
_CLOSING_S = 5.0

RunStages = Callable[[Sequence[Stage[Tensor]]], None]
"""Runs stages whose neighbors are ranks."""
Job = Callable[[RunStages], object]
"""Averages one bucket, by calling its argument."""
_Queue = SimpleQueue[tuple[Job, Future[None]] | None]


class Wire(Protocol):
    """Carries bytes to and from one neighbor, first in, first out; see `Link.send_aside`."""

    name: str

    def send_aside(self, numbers: Tensor) -> Callable[[float], None]: ...

    def receive_aside(self, numbers: Tensor) -> Callable[[float], None]: ...


class Lanes(ABC):
    """Runs the jobs of one rank.

    Attributes:
        name: of the transport.
        device: whose memory the lanes send, and on which jobs compute.
        has_collectives: whether a stage may have a `maximum` or an `all_to_all`.
    """

    name: str
    device = torch.device("cpu")
    has_collectives = False

    @abstractmethod
    def submit(self, job: Job, result: Tensor) -> Future[Tensor]:
        """Begin a job; return a future that has `result` once the job is done, or raises its error."""

    def close(self) -> None:  # noqa: B027  streams need no closing
        """End the lanes. Neighbors that still wait for this rank get an error."""


class ThreadLanes(Lanes):
    """A thread for each lane. After an error in any, all wires are closed, which passes the error on to the neighbors.

    Args:
        wires: for each lane, by the rank at the other end.
        close_wires: ends all waits on the wires; it is told whether a job is unfinished.
        timeout_s: for each message, beyond the time of its bucket's bytes; 0 leaves the deadline to the wires.
    """

    def __init__(
        self, rank: int, wires: Sequence[Mapping[int, Wire]], close_wires: Callable[[bool], None], timeout_s: float
    ) -> None:
        self.name = ", ".join(sorted({wire.name for wire in wires[0].values()}))
        self._rank = rank
        self._close_wires: Callable[[bool], None] | None = close_wires
        self._timeout_s = timeout_s
        self._lock = Lock()
        self._failure: Exception | None = None
        self._unfinished: set[Future[None]] = set()
        self._queues = [_Queue() for _ in wires]
        self._turns = cycle(self._queues)
        # Daemons, or a rank that fails between two buckets would not exit before its neighbors have sent theirs.
        self._threads = [
            Thread(target=self._serve, args=lane, name="decentral-trees", daemon=True)
            for lane in zip(self._queues, wires, strict=True)
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, job: Job, result: Tensor) -> Future[Tensor]:
        return self._enqueue(next(self._turns), job, result)

    def _enqueue(self, queue: _Queue, job: Job, result: Tensor) -> Future[Tensor]:
        self.check()
        done = Future[None]()
        self._unfinished.add(done)
        queue.put((job, done))
        # DDP takes an exception that is set on a future for its value. One that a callback raises, it raises too.
        return done.then(lambda _: self._return_or_raise(result))

    def check(self) -> None:
        """Raise the first error of any job."""
        if self._failure is not None:
            raise self._failure

    def _return_or_raise(self, result: Tensor) -> Tensor:
        self.check()
        return result

    def _serve(self, queue: _Queue, wires: Mapping[int, Wire]) -> None:
        while (entry := queue.get()) is not None:
            self._perform(*entry, wires)
            del entry  # or the lane would keep its last bucket alive

    def _perform(self, job: Job, done: Future[None], wires: Mapping[int, Wire]) -> None:
        try:
            if self._failure is None:
                job(lambda stages: self._run(stages, wires))
        except Exception as error:  # noqa: BLE001  the future raises it in the thread that trains
            self._fail(error)
        self._unfinished.discard(done)
        done.set_result(None)

    def _run(self, stages: Sequence[Stage[Tensor]], wires: Mapping[int, Wire]) -> None:
        nbytes = sum(message.nbytes for stage in stages for _, message in (*stage.sends, *stage.receives))
        timeout_s = self._timeout_s and extend_timeout_s(self._timeout_s, LANES * nbytes)
        # gloo and MPI send a long message only once its receive is posted, and that news would queue behind data.
        arrivals = [self._begin(stage.receives, lambda rank: wires[rank].receive_aside) for stage in stages]
        departures = []
        for stage, waits in zip(stages, arrivals, strict=True):
            stage.compute()
            departures += self._begin(stage.sends, lambda rank: wires[rank].send_aside)
            self._wait(waits, timeout_s)
        self._wait(departures, timeout_s)

    def _begin(
        self,
        messages: Sequence[tuple[int, Tensor]],
        find_call: Callable[[int], Callable[[Tensor], Callable[[float], None]]],
    ) -> list[tuple[int, Callable[[float], None]]]:
        waits = []
        for neighbor, message in messages:
            with self._blame(neighbor):
                waits.append((neighbor, find_call(neighbor)(message.view(torch.uint8))))
        return waits

    def _wait(self, waits: Sequence[tuple[int, Callable[[float], None]]], timeout_s: float) -> None:
        for neighbor, wait in waits:
            with self._blame(neighbor):
                wait(timeout_s)

    @contextmanager
    def _blame(self, neighbor: int) -> Iterator[None]:
        try:
            yield
        except BrokenLinkError as error:
            link = f"rank {self._rank} averaged gradients with rank {neighbor} over {self.name}"
            raise BrokenLinkError(f"{error}, while {link}") from error

    def _fail(self, error: Exception) -> None:
        """Keep the first error, and close the wires."""
        with self._lock:
            self._failure = self._failure or error
            close_wires = self._close_wires
            self._close_wires = None
        if close_wires is not None:
            close_wires(bool(self._unfinished))

    def close(self) -> None:
        self._fail(BrokenLinkError(f"rank {self._rank} has closed its links for gradients"))
        for queue, thread in zip(self._queues, self._threads, strict=True):
            queue.put(None)
            if thread is not current_thread():  # the garbage collector runs in any thread
                thread.join(_CLOSING_S)
