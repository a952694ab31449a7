"""Links over encrypted TCP. Closing such a link ends all waits on it, so runs with `survive` use them between hosts.

`transport/tcp/` makes the connections. A writer thread sends the frames. Single messages are read by the thread that
asks for them; for exchanges a reader thread receives, so that frames travel while the node computes. An end without a
frame in an exchange sends an empty message, so neither end completes an exchange that the other has not begun.
"""

from collections.abc import Callable
from time import monotonic

from torch import Tensor

from decentral.runtime.transport.links import Finish, FramePool, Link, Parsed, Sending, Wait
from decentral.runtime.transport.media.transfer_queue import NO_FRAME, TransferQueue, view_bytes
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream, StreamEnd

_BATCH_BYTES = 1 << 18
_RECORD_OVERHEAD = 1.1  # an upper bound on the factor by which encryption enlarges a frame


class TcpLink(Link):
    """A link over an `EncryptedStream`, which is one or more encrypted TCP connections.

    Args:
        pinned: whether the node copies received frames to a GPU.
    """

    name = "TCP"
    sends_any_memory = True

    def __init__(self, end: StreamEnd, pinned: bool = False) -> None:
        stream = EncryptedStream(end)
        self._stream = stream
        self._sends = TransferQueue("tcp writer", stream.send, _BATCH_BYTES)
        self._receives = TransferQueue("tcp reader", lambda buffer: stream.receive_into(buffer, len(buffer)))
        self._buffers = FramePool(pinned)
        self._in_use: dict[int, Tensor] = {}  # the buffers of received frames, by address
        self._last_sent_bytes = 0

    @property
    def background_s(self) -> float:
        return self._sends.used_s + self._receives.used_s

    def read_sending(self) -> Sending:
        return self._stream.read_sending()

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  threads always overlap
        frame = self._acquire(incoming) if incoming else None
        wait_until_received = self._receives.submit(NO_FRAME if frame is None else view_bytes(frame))
        wait_until_sent = self._sends.submit(NO_FRAME if outgoing is None else view_bytes(outgoing))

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
        return self._sends.submit(view_bytes(frame))

    def send_and_wait(self, message: bytearray) -> None:
        self._stream.send(message)

    def receive_and_parse(self, size: int, parse: Callable[[memoryview], Parsed]) -> Parsed:
        return parse(memoryview(self._stream.receive(size)))

    def has_room(self) -> bool:
        # The system would take many small frames at once, and they would grow old in its buffer.
        return self._stream.count_unacknowledged_bytes() <= _RECORD_OVERHEAD * self._last_sent_bytes + 64

    def receive(self, size: int) -> Tensor:
        buffer = self._acquire(size)
        received_bytes = self._stream.receive_into(view_bytes(buffer), least_bytes=1)
        return buffer[:received_bytes]

    def send_aside(self, numbers: Tensor) -> Wait:
        return self._sends.submit(view_bytes(numbers))

    def receive_aside(self, numbers: Tensor) -> Wait:
        return self._receives.submit(view_bytes(numbers))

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
