"""Messages over one link that any thread sends without waiting, and a thread of the link reads."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media.shared_memory import SharedLink

FRAME_BYTES = 1 << 18
PIECE_BYTES = FRAME_BYTES - 256
"""Bytes of data that fit into one message beside a few words."""
NO_DATA = torch.empty(0, dtype=torch.uint8)
_SMALLEST_FRAME_BYTES, _STEP_BYTES = 1 << 10, 64  # frames have few sizes, since pools keep them by size
_ROOM_INTERVALS_S = 1e-4, 1e-2

Receive = Callable[["Courier", list[Any], Tensor], None]
"""Called with the words and the bytes of each message; at last with no words."""


class Courier:
    """One end of such a link. A message is a list of words, which JSON can write, and some bytes.

    Attributes:
        has_ended: set once all messages of the neighbor are handled.
    """

    def __init__(self, neighbor: int, link: Link) -> None:
        self.neighbor = neighbor
        self.link = link
        self.has_ended = Event()
        self._unsent: SimpleQueue[tuple[Sequence[Any], Tensor]] = SimpleQueue()
        self._threads: list[Thread] = []

    def start(self, receive: Receive) -> None:
        """Begin to send, and to pass the neighbor's messages to `receive`."""
        self._threads = [
            Thread(target=self._write, name=f"courier-to-{self.neighbor}", daemon=True),
            Thread(target=self._read, args=(receive,), name=f"courier-from-{self.neighbor}", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def send(self, words: Sequence[Any], data: Tensor = NO_DATA) -> None:
        """Send a message, whose data `(k,)` must not change until it has arrived; one without words is the last."""
        if not self.has_ended.is_set():
            self._unsent.put((words, data))

    def abort(self) -> None:
        """Close the link at once, and wait for the threads."""
        self.link.close()
        for thread in self._threads:
            thread.join(1.0)

    def _write(self) -> None:
        frame_pool = get_frame_pool(self.link)
        with suppress(BrokenLinkError):
            while True:
                words, data = self._unsent.get()
                if not self._wait_for_room():
                    return
                frame, size = _encode(words, data, frame_pool)
                self.link.send_and_wait(frame if isinstance(self.link, SharedLink) else frame[:size])
                frame_pool.release(frame)
                if not words:
                    return

    def _wait_for_room(self) -> bool:
        """Wait until the neighbor has read earlier messages of shared memory; return False if the link has ended."""
        pause_s = _ROOM_INTERVALS_S[0]
        while isinstance(self.link, SharedLink) and not self.link.has_room() and not self.has_ended.wait(pause_s):
            pause_s = min(2 * pause_s, _ROOM_INTERVALS_S[1])
        return not self.has_ended.is_set()

    def _read(self, receive: Receive) -> None:
        try:
            while (message := self._receive_message()) is not None:
                receive(self, *message)
        finally:
            receive(self, [], NO_DATA)
            self.has_ended.set()
            self._unsent.put(((), NO_DATA))
            self.link.close()

    def _receive_message(self) -> tuple[list[Any], Tensor] | None:
        """Return the next words and their data; None after the last ones, and for what is no message."""
        try:
            frame = self.link.receive(FRAME_BYTES)
            words, data = _decode(frame)
        except (BrokenLinkError, IndexError, TypeError, ValueError):
            return None
        self.link.release(frame)
        return (words, data) if words else None


def get_frame_pool(link: Link) -> FramePool:
    """Return memory from which any thread can send over a link."""
    return link.frame_pool if isinstance(link, SharedLink) else FramePool()


def _encode(words: Sequence[Any], data: Tensor, frame_pool: FramePool) -> tuple[Tensor, int]:
    """Return a frame with a message, and how many of its bytes to send."""
    text = json.dumps([data.nbytes, *words]).encode()
    head = bytearray(len(text).to_bytes(4, "little") + text)
    size = _SMALLEST_FRAME_BYTES
    while size < len(head) + data.nbytes:
        size *= 4
    frame = frame_pool.acquire(size)
    frame[: len(head)] = torch.frombuffer(head, dtype=torch.uint8)
    frame[len(head) : len(head) + data.nbytes] = data.view(torch.uint8) if data.numel() else NO_DATA
    sent = (used := len(head) + data.nbytes) + -used % _STEP_BYTES
    frame[used:sent] = 0  # or what the memory held before would be sent
    return frame, sent


def _decode(frame: Tensor) -> tuple[list[Any], Tensor]:
    content = frame.numpy()
    start = 4 + int.from_bytes(content[:4].tobytes(), "little")
    size, *words = json.loads(content[4:start].tobytes())
    return words, frame[start : start + size].clone() if size else NO_DATA
