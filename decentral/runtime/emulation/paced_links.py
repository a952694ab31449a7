"""Links that hold each frame back until it would have arrived on an emulated network.

A node's *line* is its own connection to the network, which all of its links share. The sender of a frame reserves time
on its line and on the link. The frame itself crosses the machine at once, with a *stamp*: its size, and the time
from which it needs the receiver's line. The receiver reserves that time, and sleeps until the frame would have passed.
The processes share nothing but the machine's monotonic clock.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from threading import Event, Lock
from time import monotonic
from typing import TypeVar

import torch
from torch import Tensor

from decentral.config.networks import LinkTable
from decentral.runtime.emulation.stamps import NotedStamps, SeparateStamps
from decentral.runtime.simulator.all_reduces import compute_ring_s, compute_spread_s
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.runtime.simulator.tcp_headers import PAYLOAD_SHARE
from decentral.runtime.transport.frames import read_counted_bytes
from decentral.runtime.transport.links import CLOSED, FOR_EVER_S, NO_ANSWER, BrokenLinkError, Finish, Link, Wait
from decentral.runtime.transport.media.shared_memory import SharedLink
from decentral.topology.trees.routes import Routes

T = TypeVar("T")
FindEnd = Callable[[float], float]
"""Given a timeout, waits for a frame's stamp, and returns when the frame has left, or arrived, in the emulation."""

PACKET_BYTES = 256  # frames up to this size, such as heartbeats, do not queue behind other frames


class Pacer:
    """Keeps track of when one node's line and outgoing links are busy. All links and threads of the node share it.

    Args:
        table: rates in bits per second, and latencies, between all nodes; the diagonal has the rates of their lines.
    """

    def __init__(self, node: int, table: LinkTable) -> None:
        self.node = node
        self.table = table
        self._lock = Lock()
        self._outgoing = self._build_line(node, node)
        self._incoming = self._build_line(node, node)
        self._free_s: dict[int, float] = defaultdict(float)  # by receiver, when the link to it is free
        self._is_on = True

    @contextmanager
    def switch(self, *, is_on: bool) -> Iterator[None]:
        """Turn pacing on or off within the context; while it is off, messages pass at the machine's speed."""
        was_on = self._is_on
        self._is_on = is_on
        try:
            yield
        finally:
            self._is_on = was_on

    def begin_run(self, *, has_server: bool) -> None:
        """Prepare for the run of a method, in which node 0 may serve all others; only a graph's pacer needs it."""

    def fit_routes(self, routes: Routes, nbytes: float) -> Routes:  # noqa: ARG002  a graph's trees depend on it
        """Return the routes of `tree-allreduce` on this network, for messages of `nbytes`."""
        return routes.assume_links(self.table.rates, self.table.latencies)

    def _build_line(self, sender: int, receiver: int) -> SimulatedLine:
        return SimulatedLine(self.table.rates[sender][receiver] * PAYLOAD_SHARE / 8)

    def compute_message_s(self, sender: int, receiver: int, nbytes: float) -> float:
        """Return the seconds of a message that has its link and both lines to itself."""
        if not self._is_on:
            return 0.0
        rate = self.table.find_rate(sender, receiver) * PAYLOAD_SHARE
        return self.table.latencies[sender][receiver] + 8 * nbytes / rate

    def reserve_sum(self, members: Sequence[int], nbytes: int, *, is_spread: bool = False) -> float:
        """Return the seconds of an all-reduce that this node joins now: on a ring, or spread over all links."""
        compute_s = compute_spread_s if is_spread else compute_ring_s
        return compute_s(members, nbytes, self.compute_message_s)

    def compute_gather_s(self, members: Sequence[int], nbytes: int) -> float:
        """Return the seconds of an all-gather of `nbytes` from each member, as the second half of an all-reduce."""
        return compute_ring_s(members, nbytes * len(members), self.compute_message_s) / 2

    def compute_broadcast_s(self, members: Sequence[int], nbytes: int) -> float:
        """Return the seconds in which the first member sends `nbytes` to all others."""
        seconds = 0.0
        # A binomial tree: at each level, every member that has the tensor sends it to one that does not.
        for level in range((len(members) - 1).bit_length()):
            distance = 1 << level
            pairs = zip(members[:distance], members[distance:], strict=False)
            seconds += max(self.compute_message_s(i, j, nbytes) for i, j in pairs)
        return seconds

    def reserve_departure(self, receiver: int, nbytes: int) -> tuple[float, float]:
        """Reserve this node's line and its link to `receiver` for a frame.

        Returns:
            When the frame's last byte leaves, and from when it needs the receiver's line; zeros if pacing is off.
        """
        if not self._is_on:
            return 0.0, 0.0
        link_s = nbytes / self._build_line(self.node, receiver).bytes_s
        receiver_line_s = nbytes / self._build_line(receiver, receiver).bytes_s
        with self._lock:
            now_s = monotonic()
            begin_s = max(now_s, self._free_s[receiver])
            sent_s = max(self._outgoing.carry(nbytes, begin_s), begin_s + link_s)
            self._free_s[receiver] = sent_s
        if nbytes <= PACKET_BYTES:
            begin_s = now_s
            sent_s = now_s + max(link_s, nbytes / self._outgoing.bytes_s)
        return sent_s, max(begin_s, sent_s - receiver_line_s) + self.table.latencies[self.node][receiver]

    def reserve_arrival(self, nbytes: int, due_s: float) -> float:
        """Reserve this node's line for an incoming frame from `due_s` on; return when its last byte has passed."""
        if not due_s:  # it was not paced
            return 0.0
        with self._lock:
            arrival_s = self._incoming.carry(nbytes, due_s)
        return arrival_s if nbytes > PACKET_BYTES else due_s + nbytes / self._incoming.bytes_s

    def pace(self, link: Link, neighbor: int) -> Link:
        """Wrap the link to a neighbor, so that it is as slow as the emulated network."""
        return PacedLink(link, neighbor, self)


class PacedLink(Link):
    """Link that sends frames over a real link, and ends each wait only when the emulated network would."""

    def __init__(self, link: Link, neighbor: int, pacer: Pacer) -> None:
        self.name = f"{link.name}, emulated"
        self._link = link
        self._neighbor = neighbor
        self._pacer = pacer
        self._is_closed = Event()
        self._stamps: NotedStamps | SeparateStamps
        if isinstance(link, SharedLink):
            self._stamps = NotedStamps(link)
            link.waits_actively = False  # waits are long, and other ranks need the core
        else:
            self._stamps = SeparateStamps(link)

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        begin = partial(self._link.start_exchange, outgoing, incoming, overlapped)
        finish, stamps = (begin(), []) if outgoing is None else self._send_stamped(outgoing, begin)
        return partial(self._finish, finish, [self._await_stamp(), *stamps] if incoming else stamps)

    def send(self, frame: Tensor) -> Wait:
        wait, stamps = self._send_stamped(frame, partial(self._link.send, frame))
        return partial(self._finish, wait or (lambda _: None), stamps)

    def receive(self, size: int) -> Tensor:
        frame = self._link.receive(size)
        find_end_s = self._await_stamp()
        self._sleep_until(find_end_s(FOR_EVER_S), inf)
        return frame

    def send_aside(self, numbers: Tensor) -> Wait:
        begin = partial(self._link.send_aside, numbers)
        return partial(self._finish, *self._send_stamped(numbers.view(torch.uint8), begin))

    def receive_aside(self, numbers: Tensor) -> Wait:
        return partial(self._finish, self._link.receive_aside(numbers), [self._await_stamp()])

    def _send_stamped(self, frame: Tensor, begin: Callable[[], T]) -> tuple[T, list[FindEnd]]:
        """Reserve the way of a frame, and `begin` to send it with its stamp; return the result, and the frame's end."""
        nbytes = read_counted_bytes(frame)
        sent_s, due_s = self._pacer.reserve_departure(self._neighbor, nbytes)
        begun, wait = self._stamps.send((nbytes, due_s), begin)

        def find_end_s(timeout_s: float) -> float:
            if wait is not None:
                wait(timeout_s)
            return sent_s

        return begun, [find_end_s]

    def _await_stamp(self) -> FindEnd:
        """Begin to receive a stamp; return a function that waits for it, and returns when its frame has arrived."""
        read = self._stamps.expect()
        return lambda timeout_s: self._pacer.reserve_arrival(*read(timeout_s))

    def _finish(self, finish: Callable[[float], T], stamps: list[FindEnd], timeout_s: float) -> T:
        """Finish an operation of the real link, and then sleep until the emulated end of each of its frames."""
        deadline_s = monotonic() + timeout_s
        result = finish(timeout_s)
        for find_end_s in stamps:
            left_s = max(deadline_s - monotonic(), 1e-3)
            self._sleep_until(find_end_s(left_s), deadline_s)
        return result

    def _sleep_until(self, end_s: float, deadline_s: float) -> None:
        """Sleep until `end_s`; raise BrokenLinkError if the link is closed or the deadline comes first."""
        left_s = min(end_s, deadline_s) - monotonic()
        if left_s > 0 and self._is_closed.wait(left_s):
            raise BrokenLinkError(CLOSED)
        if end_s > deadline_s:
            raise BrokenLinkError(NO_ANSWER)

    def deepen(self, size: int, depth: int) -> None:
        self._link.deepen(size, depth)

    def release(self, frame: Tensor) -> None:
        self._link.release(frame)

    def release_and_pause(self, frame: Tensor) -> None:
        self._link.release_and_pause(frame)

    def close(self) -> None:
        self._is_closed.set()
        self._link.close()
