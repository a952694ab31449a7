"""Carries the stamps of an emulated link to the neighbor."""

from collections.abc import Callable
from functools import partial
from itertools import count
from struct import Struct
from typing import TypeVar

import torch

from decentral.runtime.transport.links import Link, Wait
from decentral.runtime.transport.media.shared_memory import SharedLink

T = TypeVar("T")

Stamp = tuple[int, float]
"""The bytes of a frame, and the time from which it needs the receiver's line."""
_STAMP = Struct("<Qd")


class SeparateStamps:
    """Each stamp is a message of its own, which follows its frame."""

    def __init__(self, link: Link) -> None:
        self._link = link

    def send(self, stamp: Stamp, send_frame: Callable[[], T]) -> tuple[T, Wait | None]:
        """Begin to send a frame and its stamp; return what `send_frame` does, and the wait for the stamp, if any."""
        return send_frame(), self._link.send_aside(torch.frombuffer(bytearray(_STAMP.pack(*stamp)), dtype=torch.uint8))

    def expect(self) -> Callable[[float], Stamp]:
        """Follow the receive of a frame; return a function that, once the frame is there, waits for its stamp."""
        content = bytearray(_STAMP.size)
        wait = self._link.receive_aside(torch.frombuffer(content, dtype=torch.uint8))

        def read(timeout_s: float) -> Stamp:
            wait(timeout_s)
            return _STAMP.unpack(content)

        return read


class NotedStamps:
    """Each stamp is part of its frame's notification in shared memory. The methods are those of `SeparateStamps`."""

    def __init__(self, link: SharedLink) -> None:
        self._link = link
        self._expected = count()
        self._received = count()
        self._unread: dict[int, bytes] = {}  # by number, since exchanges may be waited for in any order

    def send(self, stamp: Stamp, send_frame: Callable[[], T]) -> tuple[T, Wait | None]:
        self._link.note = _STAMP.pack(*stamp)
        return send_frame(), None

    def expect(self) -> Callable[[float], Stamp]:
        return partial(self._read, next(self._expected))

    def _read(self, number: int, timeout_s: float) -> Stamp:  # noqa: ARG002  it has come with its frame
        while number not in self._unread:
            self._unread[next(self._received)] = self._link.notes.popleft()
        return _STAMP.unpack(self._unread.pop(number))
