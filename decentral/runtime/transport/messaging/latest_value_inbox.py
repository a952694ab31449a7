"""Pushes that a node has received and not read: one slot for each neighbor, which keeps the newest.

The threads that read the links fill the slots. The node's own thread empties them, and never waits for a lock that is
held for longer than it takes to swap a pointer.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from queue import Empty, Queue
from typing import NamedTuple

import torch

from decentral.interface.peer import Arrival, Payload
from decentral.runtime.transport.messaging.channel import Connection
from decentral.runtime.transport.messaging.slot import Slot


class ReceivedPush(NamedTuple):
    """A push that has arrived from a neighbor."""

    connection: Connection
    payload: Payload
    step: int  # the sender's
    at_s: float  # when it arrived, by this node's clock
    release: Callable[[], None]  # gives back the payload's memory


class LatestValueInbox:
    """The unread pushes of one node, at most one from each neighbor.

    Args:
        is_current: tells whether the node still uses a connection; `take` drops the pushes of other connections.
    """

    def __init__(self, is_current: Callable[[Connection], bool]) -> None:
        self._slots: dict[int, Slot[ReceivedPush]] = {}
        self._is_current = is_current
        self._wakeups: Queue[None] = Queue()
        self._in_use: dict[int, ReceivedPush] = {}  # by neighbor, the last push taken, which the node may still read
        self._free_sum_buffers: dict[int, list[Payload]] = {}  # by neighbor

    def put(self, push: ReceivedPush, adds: bool) -> None:
        """Store a push in place of the neighbor's unread push, or if `adds`, store the sum of both.

        Only the thread that reads the neighbor's link calls this.
        """
        neighbor = push.connection.neighbor
        slot = self._slots.get(neighbor) or self._slots.setdefault(neighbor, Slot())
        if adds:
            earlier = slot.swap(None)
            if earlier is not None and earlier.connection is push.connection:
                push = self._add_pushes(earlier, push)
            slot.swap(push)
            self.wake()
        elif (earlier := slot.swap(push)) is not None:
            earlier.release()
        else:
            self.wake()

    def _add_pushes(self, earlier: ReceivedPush, push: ReceivedPush) -> ReceivedPush:
        """Return the sum of two pushes, and release both. It gets a buffer: a frame may be the neighbor's memory."""
        free = self._free_sum_buffers.setdefault(push.connection.neighbor, [])
        out = free.pop() if free else tuple(torch.empty_like(tensor) for tensor in push.payload)
        for total, a, b in zip(out, earlier.payload, push.payload, strict=True):
            torch.add(a, b, out=total)
        earlier.release()
        push.release()
        return push._replace(payload=out, release=lambda: free.append(out))

    def _list_slots(self) -> list[tuple[int, Slot[ReceivedPush]]]:
        return sorted(self._slots.copy().items())  # a copy, since the reader of a new link may add a slot meanwhile

    def wake(self) -> None:
        """Wake the node if it waits for a push."""
        self._wakeups.put(None)

    def wait(self, seconds: float) -> None:
        """Wait until `wake` is called, or the time is over."""
        with suppress(Empty):
            self._wakeups.get(timeout=seconds)

    def is_empty(self) -> bool:
        """Return True if no push is unread."""
        return all(slot.is_empty() for _, slot in self._list_slots())

    def take(self, like: Payload) -> Mapping[int, Arrival]:
        """Return all unread pushes, in ascending order of neighbors, on the devices of `like`.

        A push stays valid until the next push of the same neighbor is taken.
        """
        with suppress(Empty):
            while True:
                self._wakeups.get_nowait()
        taken = {}
        for neighbor, slot in self._list_slots():
            push = slot.swap(None)
            if push is None or not self._is_current(push.connection):
                continue
            if neighbor in self._in_use:
                self._in_use[neighbor].release()
            self._in_use[neighbor] = push
            payload = tuple(part.to(tensor.device) for part, tensor in zip(push.payload, like, strict=True))
            taken[neighbor] = Arrival(payload, push.step, push.at_s)
        return taken

    def discard_all(self) -> None:
        """Release all unread pushes; pushes that were taken before stay valid."""
        for _, slot in self._list_slots():
            if (push := slot.swap(None)) is not None:
                push.release()

    def release_all(self) -> None:
        """Release all pushes, whether taken or unread."""
        for neighbor, slot in self._list_slots():
            for push in (self._in_use.pop(neighbor, None), slot.swap(None)):
                if push is not None:
                    push.release()
        self._free_sum_buffers.clear()
