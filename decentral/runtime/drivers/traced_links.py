"""Wrappers around a rank's links that record each send and wait on the rank's timeline, if the run is traced."""

from functools import partial
from time import perf_counter_ns

from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.timeline import Span, Timeline
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import HEADER_BYTES, Header
from decentral.runtime.transport.links import Finish, Link, Sending, Wait
from decentral.runtime.transport.media.mpi_windows import Window


def trace_links(links: Links, timeline: Timeline) -> Links:
    """Return `links` with each link wrapped, so that its exchanges are recorded on the timeline.

    This also gives the timeline the name of each link's transport, and sets its `pushed_bytes` to zero.
    """
    timeline.links = {neighbor: link.name for neighbor, link in links.by_neighbor.items()}
    timeline.pushed_bytes = dict.fromkeys(links.by_neighbor, 0)
    link_groups = (
        link_group._replace(links={j: TracedLink(link, j, timeline) for j, link in link_group.links.items()})
        for link_group in links.groups
    )
    return Links(tuple(link_groups))


class TracedLink(Link):
    """A link that records the start of each exchange that sends as a "send" span, and each wait as a "wait" span.

    Single messages, which go through `send`, `start_send` or a window, get no spans here. Only their bytes are added to
    the timeline's `pushed_bytes`, whether they are pushes or not.

    Both ends number their exchanges in a round alike, which matches a send with its wait at the other end.
    """

    def __init__(self, link: Link, neighbor: int, timeline: Timeline) -> None:
        self.name = link.name
        self.supports_messages = link.supports_messages
        self.needs_polling = link.needs_polling
        self.sends_any_memory = link.sends_any_memory
        self._link = link
        self._neighbor = neighbor
        self._timeline = timeline
        self._round = -1  # of the last exchange
        self._sequence = -1  # number of the last exchange in its round
        self._total_bytes = 0  # sent in all exchanges

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        timeline = self._timeline
        self._sequence = self._sequence + 1 if timeline.round == self._round else 0
        self._round = timeline.round
        began = perf_counter_ns()
        finish = self._link.start_exchange(outgoing, incoming, overlapped)
        if outgoing is not None:
            ended = perf_counter_ns()
            self._total_bytes += outgoing.numel()
            span = Span("send", self._round, began, ended, self._neighbor, self._sequence, self._total_bytes)
            timeline.add_span(span)
        return partial(self._finish, finish, self._round, self._sequence)

    def _finish(self, finish: Finish, round: int, sequence: int, timeout_s: float) -> Tensor | None:
        began = perf_counter_ns()
        try:
            return finish(timeout_s)
        finally:
            self._timeline.add_span(Span("wait", round, began, perf_counter_ns(), self._neighbor, sequence))

    def check(self, frame: Tensor, expected: Header) -> None:
        self._link.check(frame, expected)

    def read(self, frame: Tensor, expected: Header, like: Payload) -> Payload:
        return self._link.read(frame, expected, like)

    def deepen(self, size: int, depth: int) -> None:
        self._link.deepen(size, depth)

    def send(self, frame: Tensor) -> Wait | None:
        self._count_frame(frame)
        return self._link.send(frame)

    def _count_frame(self, frame: Tensor) -> None:
        if frame.numel() > HEADER_BYTES:  # a close frame is not counted
            self._add_pushed_bytes(frame.numel())

    def _add_pushed_bytes(self, sent_bytes: int) -> None:
        self._timeline.pushed_bytes[self._neighbor] += sent_bytes

    @property
    def supports_pushes(self) -> bool:
        return self._link.supports_pushes

    @property
    def background_s(self) -> float:
        return self._link.background_s

    def read_sending(self) -> Sending:
        return self._link.read_sending()

    def receive(self, size: int) -> Tensor:
        return self._link.receive(size)

    def poll(self, size: int) -> Tensor | None:
        return self._link.poll(size)

    def has_room(self) -> bool:
        return self._link.has_room()

    def window(self, size: int) -> Window | None:
        if (window := self._link.window(size)) is not None:
            window.on_sent = self._add_pushed_bytes
        return window

    def start_send(self, frame: Tensor) -> None:
        self._count_frame(frame)
        self._link.start_send(frame)

    def is_sent(self, frame: Tensor) -> bool:
        return self._link.is_sent(frame)

    def check_arrived_headers(self) -> None:
        self._link.check_arrived_headers()

    def release(self, frame: Tensor) -> None:
        self._link.release(frame)

    def release_and_pause(self, frame: Tensor) -> None:
        self._link.release_and_pause(frame)

    def close(self) -> None:
        self._link.close()
