"""Performs a link's blocking sends or receives in a thread, so that the node can compute while frames travel.

Each `TcpLink` has one queue for its sends, and one for its receives.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from threading import Condition, Thread
from time import thread_time

import torch
from torch import Tensor

from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError, Wait

NO_FRAME = memoryview(bytearray())
"""The buffer of an empty message."""
_BATCH_SHARE = 4
"""A batch takes further messages only up to a quarter of those that wait, since its first one waits for the others."""
_IDLE_S = 2.0  # after which a queue's thread ends


class TransferQueue:
    """A queue of sends, or of receives, that a thread performs in order. The thread runs only while there is work.

    Args:
        name: the name of the thread.
        perform: sends or fills the buffers that it gets as separate arguments; raises BrokenLinkError.
        batch_bytes: small transfers that have queued up are performed in one call, up to this many bytes. With 0, each
            call gets one buffer.

    Attributes:
        used_s: processor time that the transfers have taken so far.
    """

    def __init__(self, name: str, perform: Callable[..., object], batch_bytes: int = 0) -> None:
        self._name = name
        self._perform = perform
        self._batch_bytes = batch_bytes
        self._queue: deque[tuple[memoryview, Future[None]]] = deque()
        self._changed = Condition()
        self._has_thread = False
        self._is_closed = False
        self.used_s = 0.0

    def submit(self, buffer: memoryview) -> Wait:
        """Queue a transfer, and return the function that waits for it.

        The buffer is not copied, so the caller must leave it alone until the transfer has ended. A wait that times out
        raises BrokenLinkError, but does not cancel the transfer.
        """
        outcome: Future[None] = Future()
        with self._changed:
            if self._is_closed:
                raise BrokenLinkError(CLOSED)
            self._queue.append((buffer, outcome))
            self._changed.notify()
            if not self._has_thread:
                self._has_thread = True
                Thread(target=self._work, name=self._name, daemon=True).start()
        return partial(_wait, outcome)

    def _work(self) -> None:
        while batch := self._take_batch():
            began_s = thread_time()
            try:
                self._perform(*(buffer for buffer, _ in batch))
            except Exception as error:  # noqa: BLE001 - usually a BrokenLinkError; whoever waits for it raises it
                for _, outcome in batch:
                    outcome.set_exception(error)
            else:
                for _, outcome in batch:
                    outcome.set_result(None)
            self.used_s += thread_time() - began_s
            del batch  # so that no frame stays in memory while the thread is idle

    def _take_batch(self) -> list[tuple[memoryview, Future[None]]]:
        """Wait for the next transfers, and remove them from the queue; none if the thread is to end."""
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self._is_closed, _IDLE_S)
            if not self._queue:
                self._has_thread = False
                return []
            max_count = len(self._queue) // _BATCH_SHARE
            batch = [self._queue.popleft()]
            nbytes = len(batch[0][0])
            while len(batch) < max_count and nbytes + len(self._queue[0][0]) < self._batch_bytes:
                batch.append(self._queue.popleft())
                nbytes += len(batch[-1][0])
            return batch

    def close(self) -> None:
        """Refuse further transfers. Queued ones are still tried; they fail if the caller has closed their stream."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()


def _wait(outcome: Future[None], timeout_s: float) -> None:
    try:
        outcome.result(max(timeout_s, 0.0))
    except TimeoutError:
        raise BrokenLinkError(NO_ANSWER) from None


def view_bytes(tensor: Tensor) -> memoryview:
    """Return the memory of a contiguous tensor on the CPU, without a copy."""
    return tensor.view(torch.uint8).numpy().data
