"""Carries the messages of views over the links for collectives, which outlast a view.

Each message names its view, so one that was under way when a pass was given up does no harm.
"""

from collections import defaultdict
from queue import SimpleQueue
from threading import Lock
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.control_links import PIECE_BYTES, ControlLink, Receive

_KIND = "trees"

Letter = list[Tensor]
"""The pieces of a message, as bytes."""


class Mail:
    """Keeps the messages that have arrived, in order, by view, topic and sender. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._boxes = defaultdict[tuple[int, str, int], SimpleQueue[Letter | None]](SimpleQueue)
        self._begun = defaultdict[ControlLink, Letter](list)
        self._first_epoch = 0

    def send(self, link: ControlLink, epoch: int, topic: str, content: Tensor) -> None:
        """Begin to send `content: (bytes,)`, which must not change until it has arrived."""
        pieces = content.split(PIECE_BYTES)  # type: ignore[no-untyped-call]
        with self._lock:  # or the pieces of two messages would mingle
            for number, piece in enumerate(pieces, 1):
                link.send([_KIND, epoch, topic, number == len(pieces)], piece)

    def receive(self, pass_on: Receive, link: ControlLink, fields: list[Any], data: Tensor) -> None:
        """Take a message of a link, in its thread; `pass_on` gets those of other kinds, and the link's end."""
        if fields[:1] != [_KIND]:
            if not fields:
                self._begun.pop(link, None)
            pass_on(link, fields, data)
            return
        _, epoch, topic, is_last = fields
        self._begun[link].append(data)
        if is_last:
            letter = self._begun.pop(link)
            with self._lock:
                if epoch >= self._first_epoch:
                    self._boxes[epoch, topic, link.neighbor].put(letter)

    def take(self, epoch: int, topic: str, sender: int) -> Letter | None:
        """Wait for the next message; return None once its view is closed."""
        with self._lock:
            if epoch < self._first_epoch:
                return None
            box = self._boxes[epoch, topic, sender]
        return box.get()

    def find(self, epoch: int, topic: str) -> Letter | None:
        """Take a message of any sender, if one is there."""
        with self._lock:
            boxes = (box for key, box in self._boxes.items() if key[:2] == (epoch, topic) and not box.empty())
            return next((box.get() for box in boxes), None)

    def close(self, epoch: int) -> None:
        """Drop the messages of a view and of all earlier ones, and end the waits for them."""
        with self._lock:
            self._first_epoch = max(self._first_epoch, epoch + 1)
            for key in [key for key in self._boxes if key[0] <= epoch]:
                self._boxes.pop(key).put(None)


def to_content(text: bytes) -> Tensor:
    """Return bytes as the content of a message."""
    return torch.frombuffer(bytearray(text), dtype=torch.uint8)


def join_letter(letter: Letter) -> bytes:
    """Return the bytes of a message."""
    return torch.cat(letter).numpy().tobytes()
