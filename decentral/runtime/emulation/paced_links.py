"""Links on which a frame is held back until it would have arrived.

A frame crosses the machine at once, followed by a stamp. Its sender has booked its own line and the link, and the stamp
says from when the frame needs the receiver's line. The receiver books that, and sleeps. Processes share only a clock.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from threading import Event, Lock
from time import monotonic
from typing import TypeVar

import torch
from torch import Tensor

from decentral.config.networks import LinkTable
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.runtime.simulator.tcp_headers import PAYLOAD_SHARE
from decentral.runtime.transport.links import CLOSED, FOR_EVER_S, NO_ANSWER, BrokenLinkError, Finish, Link, Wait
from decentral.runtime.transport.media.gloo import GlooLink
from decentral.runtime.transport.media.tcp import TcpLink

T = TypeVar("T")

_PACKET_BYTES = 256  # a frame as short, such as a heartbeat, waits behind no other connection's


class Pacer:
    """The line of one node, and its links to the others."""

    def __init__(self, node: int, table: LinkTable) -> None:
        self.node = node
        self.table = table
        self._lock = Lock()
        self._outgoing = self._build_line(node, node)
        self._incoming = self._build_line(node, node)
        self._free_s: dict[int, float] = defaultdict(float)  # by receiver, when the link is
        self._is_on = True

    @contextmanager
    def switch(self, *, is_on: bool) -> Iterator[None]:
        """Pace messages within the context, or let them pass at once."""
        was_on = self._is_on
        self._is_on = is_on
        try:
            yield
        finally:
            self._is_on = was_on

    def _build_line(self, sender: int, receiver: int) -> SimulatedLine:
        return SimulatedLine(self.table.rates[sender][receiver] * PAYLOAD_SHARE / 8)

    def compute_message_s(self, sender: int, receiver: int, nbytes: float) -> float:
        """Return the seconds of a message that has its link and both lines to itself."""
        rate = self.table.find_rate(sender, receiver) * PAYLOAD_SHARE
        return self.table.latencies[sender][receiver] + 8 * nbytes / rate if self._is_on else 0.0

    def book_departure(self, receiver: int, nbytes: int) -> tuple[float, float]:
        """Return when the last byte of a frame leaves, and from when the frame needs the receiver's line."""
        if not self._is_on:
            return 0.0, 0.0
        link_s, line_s = (nbytes / self._build_line(end, receiver).bytes_s for end in (self.node, receiver))
        with self._lock:
            now_s = monotonic()
            begin_s = max(now_s, self._free_s[receiver])
            sent_s = self._free_s[receiver] = max(self._outgoing.carry(nbytes, begin_s), begin_s + link_s)
        if nbytes <= _PACKET_BYTES:
            begin_s = now_s
            sent_s = now_s + max(link_s, nbytes / self._outgoing.bytes_s)
        return sent_s, max(begin_s, sent_s - line_s) + self.table.latencies[self.node][receiver]

    def book_arrival(self, nbytes: int, due_s: float) -> float:
        """Return when the last byte of a frame has passed this node's line."""
        if not due_s:  # it was not paced
            return 0.0
        with self._lock:
            arrival_s = self._incoming.carry(nbytes, due_s)
        return arrival_s if nbytes > _PACKET_BYTES else due_s + nbytes / self._incoming.bytes_s

    def pace(self, link: GlooLink | TcpLink, neighbor: int) -> Link:
        """Return a link to a neighbor that is as slow as the network."""
        return PacedLink(link, neighbor, self)


class PacedLink(Link):
    """Sends over another link."""

    name = "gloo, emulated"

    def __init__(self, link: GlooLink | TcpLink, neighbor: int, pacer: Pacer) -> None:
        self._link = link
        self._neighbor = neighbor
        self._pacer = pacer
        self._is_closed = Event()

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        finish = self._link.start_exchange(outgoing, incoming, overlapped)
        waits = [self._await_stamp()] if incoming else []
        waits += [] if outgoing is None else [self._send_stamp(outgoing)]
        return partial(self._finish, finish, waits)

    def send(self, frame: Tensor) -> Wait:
        return partial(self._finish, self._link.send(frame), [self._send_stamp(frame)])

    def receive(self, size: int) -> Tensor:
        frame = self._link.receive(size)
        self._sleep_until(self._await_stamp()(FOR_EVER_S), inf)
        return frame

    def _send_stamp(self, frame: Tensor) -> Callable[[float], float]:
        sent_s, due_s = self._pacer.book_departure(self._neighbor, frame.numel())
        wait = self._link.send_aside(torch.tensor([frame.numel(), due_s], dtype=torch.float64))

        def find_end_s(timeout_s: float) -> float:
            wait(timeout_s)
            return sent_s

        return find_end_s

    def _await_stamp(self) -> Callable[[float], float]:
        wait = self._link.receive_aside(stamp := torch.empty(2, dtype=torch.float64))

        def find_end_s(timeout_s: float) -> float:
            wait(timeout_s)
            return self._pacer.book_arrival(int(stamp[0]), float(stamp[1]))

        return find_end_s

    def _finish(self, finish: Callable[[float], T], stamps: list[Callable[[float], float]], timeout_s: float) -> T:
        deadline_s = monotonic() + timeout_s
        result = finish(timeout_s)
        for find_end_s in stamps:
            self._sleep_until(find_end_s(max(deadline_s - monotonic(), 1e-3)), deadline_s)
        return result

    def _sleep_until(self, end_s: float, deadline_s: float) -> None:
        if (left_s := min(end_s, deadline_s) - monotonic()) > 0 and self._is_closed.wait(left_s):
            raise BrokenLinkError(CLOSED)
        if end_s > deadline_s:
            raise BrokenLinkError(NO_ANSWER)

    def deepen(self, size: int, depth: int) -> None:
        self._link.deepen(size, depth)

    def release(self, frame: Tensor) -> None:
        self._link.release(frame)

    def close(self) -> None:
        self._is_closed.set()
        self._link.close()
