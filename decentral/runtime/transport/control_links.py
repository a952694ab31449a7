"""Control links, over which any thread sends short messages without waiting.

Collectives along the graph, the checkpoint coordinator and the notices of `survive` each have control links of their
own. Each end of a control link has one thread that writes and one that reads. They handle plain bytes: each call
of torch would give up Python's lock, and the tree all-reduce under `survive` sends a hundred messages in a step.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.links import BrokenLinkError, Link
from decentral.runtime.transport.media.shared_memory import SharedLink
from decentral.runtime.transport.media.transfer_queue import view_bytes

FRAME_BYTES = 1 << 18
"""Bytes of the longest frame of a control link."""
PIECE_BYTES = FRAME_BYTES - 256
"""Bytes of data that fit into one message beside a few fields."""
NO_DATA = torch.empty(0, dtype=torch.uint8, device="cpu")
_SENT_MULTIPLE_BYTES = 64  # a message is padded to a multiple of this
_LENGTH_BYTES = 4  # a message begins with the length of its JSON text
_SHORTEST_PAUSE_S = 1e-4
_LONGEST_PAUSE_S = 1e-2

Receive = Callable[["ControlLink", list[Any], Tensor], None]
"""Called with the link, the fields and the data of each message; and once without fields, when the link ends."""


class ControlLink:
    """One end of a control link. A message is a list of fields that JSON can write, and a tensor of data.

    An error in one of its threads, also of the function that handles messages, ends the link at both ends. It is raised
    in that thread, so Python prints its traceback.

    Attributes:
        has_ended: set once the link has ended, and all messages of the neighbor are handled.
    """

    def __init__(self, neighbor: int, link: Link) -> None:
        self.neighbor = neighbor
        self.link = link
        self.has_ended = Event()
        self._unsent: SimpleQueue[tuple[Sequence[Any], Tensor]] = SimpleQueue()
        self._threads: list[Thread] = []

    def start(self, receive: Receive) -> None:
        """Begin to send, and to pass the neighbor's messages to `receive` in the reading thread."""
        self._threads = [
            Thread(target=self._write, name=f"control-to-{self.neighbor}", daemon=True),
            Thread(target=self._read, args=(receive,), name=f"control-from-{self.neighbor}", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def send(self, fields: Sequence[Any], data: Tensor = NO_DATA) -> None:
        """Queue a message. `data: (k,)`, on the CPU, must not change until it has arrived. No `fields` end the link."""
        if not self.has_ended.is_set():
            self._unsent.put((fields, data))

    def abort(self) -> None:
        """Close the link at once, and wait for its threads."""
        self.link.close()
        for thread in self._threads:
            thread.join(1.0)

    def _write(self) -> None:
        try:
            self._send_queued()
        except Exception as error:
            self.link.close()  # the reading threads at both ends then report the end
            error.add_note(self._describe_end())
            raise

    def _describe_end(self) -> str:
        return f"This error ends the control link to node {self.neighbor}, and any heartbeats over it."

    def _send_queued(self) -> None:
        with suppress(BrokenLinkError):  # the reading thread finds the link broken too, and reports its end
            while True:
                fields, data = self._unsent.get()
                if not self._wait_for_room():
                    return
                self.link.send_and_wait(_encode_message(fields, data))
                if not fields:
                    return

    def _wait_for_room(self) -> bool:
        """Wait until a neighbor over shared memory has read earlier messages; return False if the link has ended."""
        pause_s = _SHORTEST_PAUSE_S
        while isinstance(self.link, SharedLink) and not self.link.has_room() and not self.has_ended.wait(pause_s):
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return not self.has_ended.is_set()

    def _read(self, receive: Receive) -> None:
        try:
            while (message := self._receive_message()) is not None:
                receive(self, *message)
        except Exception as error:
            error.add_note(self._describe_end())
            raise
        finally:
            self._end(receive)

    def _end(self, receive: Receive) -> None:
        """Report the end of the link to `receive`, stop the writing thread, and close the link."""
        try:
            receive(self, [], NO_DATA)
        finally:
            self.has_ended.set()
            self._unsent.put(((), NO_DATA))
            self.link.close()

    def _receive_message(self) -> tuple[list[Any], Tensor] | None:
        """Return the fields and data of the next message; None if the link has ended, or a frame is malformed."""
        try:
            fields, data = self.link.receive_and_parse(FRAME_BYTES, _decode_message)
        except BrokenLinkError:
            return None
        return (fields, data) if fields else None


def _encode_message(fields: Sequence[Any], data: Tensor) -> bytearray:
    text = json.dumps([data.nbytes, *fields]).encode()
    message = bytearray(len(text).to_bytes(_LENGTH_BYTES, "little") + text)
    if data.numel():
        message += view_bytes(data)
    message += bytes(-len(message) % _SENT_MULTIPLE_BYTES)
    return message


def _decode_message(message: memoryview) -> tuple[list[Any], Tensor]:
    """Return the fields of a message, and a copy of its data as bytes; no fields if it is malformed."""
    data_start = _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], "little")
    try:
        data_bytes, *fields = json.loads(bytes(message[_LENGTH_BYTES:data_start]))
        data = bytearray(message[data_start : data_start + data_bytes])
    except (IndexError, TypeError, ValueError):
        return [], NO_DATA
    return fields, torch.frombuffer(data, dtype=torch.uint8) if data else NO_DATA
