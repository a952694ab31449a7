"""The edge of a rank: a link for the method, and a second one for notices, which threads send and read at any time."""

import json
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import get_args

import torch

from decentral.runtime.transport.edges import Edge
from decentral.runtime.transport.links import BrokenLinkError, Link
from decentral.runtime.transport.notices import Notice
from decentral.runtime.transport.relinking import get_frame_pool

FOR_EVER_S = 30 * 86_400.0
_KINDS = get_args(Notice)
_BYTES, _LONGEST_LINE = 2048, 320  # JSON writes most characters as six at most
_ROOM_INTERVAL_S = 0.01


class RankEdge(Edge):
    """Both links to one neighbor.

    The control link outlasts `close` until the neighbor has read all notices, so that one that is frozen learns later
    that it is left out.

    Attributes:
        has_ended: set once all notices of the neighbor are handled.
    """

    def __init__(self, neighbor: int, link: Link, control: Link) -> None:
        super().__init__(neighbor)
        self.link, self.control, self.has_ended = link, control, Event()
        self._unsent: SimpleQueue[Notice | None] = SimpleQueue()
        self._threads: list[Thread] = []

    def start(self, receive: Callable[["RankEdge", Notice | None], None]) -> None:
        """Begin to send notices, and to pass those of the neighbor to `receive`."""
        self._threads = [
            Thread(target=self._write, name=f"notices-to-{self.neighbor}", daemon=True),
            Thread(target=self._read, args=(receive,), name=f"notices-from-{self.neighbor}", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def send(self, notice: Notice) -> None:
        if not self.has_ended.is_set():
            self._unsent.put(notice)

    def close(self) -> None:
        self._unsent.put(None)
        self.link.close()

    def abort(self) -> None:
        """Close both links at once, and wait for the threads."""
        self.link.close()
        self.control.close()
        for thread in self._threads:
            thread.join(1.0)

    def _write(self) -> None:
        frame_pool, is_last = get_frame_pool(self.control), False
        with suppress(BrokenLinkError):
            while not is_last:
                is_last = (notice := self._unsent.get()) is None
                while not self.control.has_room() and not self.has_ended.wait(_ROOM_INTERVAL_S):
                    pass
                if self.has_ended.is_set():
                    return
                frame = frame_pool.acquire(_BYTES)
                try:
                    if wait := self.control.send(frame.copy_(torch.frombuffer(_encode(notice), dtype=torch.uint8))):
                        wait(FOR_EVER_S)
                finally:
                    frame_pool.release(frame)

    def _read(self, receive: Callable[["RankEdge", Notice | None], None]) -> None:
        with suppress(BrokenLinkError):
            while True:
                frame = self.control.receive(_BYTES)
                notice = _decode(frame.numpy().tobytes())
                self.control.release(frame)
                if notice is None:
                    break
                receive(self, notice)
        receive(self, None)
        self.has_ended.set()
        self._unsent.put(None)
        self.control.close()


def _encode(notice: Notice | None) -> bytearray:
    fields = [field[:_LONGEST_LINE] if isinstance(field, str) else field for field in notice or ()]
    text = "" if notice is None else json.dumps([_KINDS.index(type(notice)), *fields])
    return bytearray(text.ljust(_BYTES), "ascii")


def _decode(content: bytes) -> Notice | None:
    """Return a notice; None for the end of them, and for what is none."""
    try:
        kind, *fields = json.loads(content)
        notice: Notice = _KINDS[kind](*(tuple(field) if isinstance(field, list) else field for field in fields))
    except (IndexError, TypeError, ValueError):
        return None
    return notice
