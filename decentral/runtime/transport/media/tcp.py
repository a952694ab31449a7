"""Links over encrypted TCP. Closing such a link ends all waits on it, so runs with `survive` use them between hosts.

`transport/tcp/` makes the connections. A writer thread sends the frames. Single messages are read by the thread that
asks for them; for exchanges a reader thread receives, so that frames travel while the node computes. An end without a
frame in an exchange sends an empty message, so neither end completes an exchange that the other has not begun.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from threading import Condition, Thread
from time import monotonic, thread_time

import torch
from torch import Tensor

from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError, Finish, FramePool, Link, Wait
from decentral.runtime.transport.tcp.sealed_stream import SealedStream, StreamEnd

_NO_FRAME = memoryview(bytearray())
_BATCH_BYTES = 1 << 18
_BATCH_SHARE = 4
"""A batch holds at most a quarter of the waiting messages: on a slow link, its first message waits for the others."""
_IDLE_S = 2.0  # after which a queue's thread ends
_RECORD_OVERHEAD = 1.1  # an upper bound on the factor by which encryption enlarges a frame


class _TransferQueue:
    """A queue of sends, or of receives, that a thread performs in order. The thread runs only while there is work.

    Args:
        perform: transfers the buffers that it is given; raises BrokenLinkError.
        batch_bytes: small transfers that have queued up are performed in one call, up to this many bytes.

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
        """Queue a transfer, and return the function that waits for it."""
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
        """Take no further transfer; those in the queue fail, since their stream is closed."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()


def _wait(outcome: Future[None], timeout_s: float) -> None:
    try:
        outcome.result(max(timeout_s, 0.0))
    except TimeoutError:
        raise BrokenLinkError(NO_ANSWER) from None


def _view_bytes(tensor: Tensor) -> memoryview:
    return tensor.view(torch.uint8).numpy().data


class TcpLink(Link):
    """A link over a `SealedStream`, which is one or more encrypted TCP connections.

    Args:
        pinned: whether the node copies received frames to a GPU.
    """

    name = "TCP"
    sends_any_memory = True

    def __init__(self, end: StreamEnd, pinned: bool = False) -> None:
        stream = SealedStream(end)
        self._stream = stream
        self._sends = _TransferQueue("tcp writer", stream.send, _BATCH_BYTES)
        self._receives = _TransferQueue("tcp reader", lambda buffer: stream.receive_into(buffer, len(buffer)))
        self._buffers = FramePool(pinned)
        self._in_use: dict[int, Tensor] = {}  # the buffers of received frames, by address
        self._last_sent_bytes = 0

    @property
    def background_s(self) -> float:
        return self._sends.used_s + self._receives.used_s

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  threads always overlap
        frame = self._acquire(incoming) if incoming else None
        wait_until_received = self._receives.submit(_NO_FRAME if frame is None else _view_bytes(frame))
        wait_until_sent = self._sends.submit(_NO_FRAME if outgoing is None else _view_bytes(outgoing))

        def finish(timeout_s: float) -> Tensor | None:
            deadline = monotonic() + timeout_s
            wait_until_received(timeout_s)
            wait_until_sent(deadline - monotonic())
            return frame

        return finish

    def deepen(self, size: int, depth: int) -> None:
        """Any number of messages may travel at once."""

    def send(self, frame: Tensor) -> Wait:
        self._last_sent_bytes = frame.nbytes
        return self._sends.submit(_view_bytes(frame))

    def send_and_wait(self, frame: Tensor) -> None:
        self._stream.send(_view_bytes(frame))

    def has_room(self) -> bool:
        # The system would take many small frames at once, and they would grow old in its buffer.
        return self._stream.count_unacknowledged_bytes() <= _RECORD_OVERHEAD * self._last_sent_bytes + 64

    def receive(self, size: int) -> Tensor:
        buffer = self._acquire(size)
        received_bytes = self._stream.receive_into(_view_bytes(buffer), least_bytes=1)
        return buffer[:received_bytes]

    def send_aside(self, numbers: Tensor) -> Wait:
        """Begin to send `(k,)` numbers without a header; the neighbor calls `receive_aside` at the same position."""
        return self._sends.submit(_view_bytes(numbers))

    def receive_aside(self, numbers: Tensor) -> Wait:
        """Begin to receive the numbers of `send_aside`."""
        return self._receives.submit(_view_bytes(numbers))

    def _acquire(self, size: int) -> Tensor:
        buffer = self._buffers.acquire(size)
        self._in_use[buffer.data_ptr()] = buffer
        return buffer

    def release(self, frame: Tensor) -> None:
        if (buffer := self._in_use.pop(frame.data_ptr(), None)) is not None:  # unless the link is closed
            self._buffers.release(buffer)

    def close(self) -> None:
        self._stream.close()
        self._sends.close()
        self._receives.close()
        self._in_use.clear()
        self._buffers.close()
