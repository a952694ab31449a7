"""Links and drivers that record on a timeline what the links and drivers that they wrap do."""

from collections import Counter
from collections.abc import Generator, Mapping
from functools import partial
from time import perf_counter_ns
from typing import Any, cast

from torch import Tensor

from decentral.drivers.driver import AsynchronousRun, Driver, DriverWrapper, Step
from decentral.drivers.traced_run import TracedRun
from decentral.interface.peer import (
    AllReduce,
    Arrival,
    Collect,
    Effect,
    Exchange,
    Gather,
    Mix,
    Poll,
    Post,
    Push,
    Receive,
    Send,
    Ticket,
)
from decentral.timeline import Category, Span, Timeline
from decentral.transport.connect import Links
from decentral.transport.frames import HEADER_BYTES, Header, payload_bytes
from decentral.transport.links import Finish, Link, Wait
from decentral.transport.mpi_windows import Window


def trace_links(links: Links, timeline: Timeline) -> Links:
    """Return the same links, whose sends and waits are recorded on the timeline."""
    timeline.links = {neighbor: link.name for neighbor, link in links.by_neighbor.items()}
    timeline.pushed_bytes = dict.fromkeys(links.by_neighbor, 0)
    link_groups = (
        link_group._replace(links={j: TracedLink(link, j, timeline) for j, link in link_group.links.items()})
        for link_group in links.groups
    )
    return Links(tuple(link_groups))


class TracedLink(Link):
    """Link whose sends and waits are recorded as spans.

    Both ends number their exchanges in a round alike, which matches a send with its wait at the other end.
    """

    def __init__(self, link: Link, neighbor: int, timeline: Timeline) -> None:
        self.name, self.supports_messages, self.needs_polling = link.name, link.supports_messages, link.needs_polling
        self.can_wait_again = link.can_wait_again
        self._link, self._neighbor, self._timeline = link, neighbor, timeline
        self._round, self._sequence = -1, -1
        self._total_bytes = 0

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        timeline = self._timeline
        self._sequence = self._sequence + 1 if timeline.round == self._round else 0
        self._round = timeline.round
        began = perf_counter_ns()
        finish = self._link.start_exchange(outgoing, incoming, overlapped)
        self.last_transfer = self._link.last_transfer
        if outgoing is not None:
            ended = perf_counter_ns()
            self._total_bytes += outgoing.numel()
            exchange_key = self._neighbor, self._sequence
            timeline.add_span(Span("send", self._round, began, ended, *exchange_key, self._total_bytes))
        return partial(self._finish, finish, self._round, self._sequence)

    def _finish(self, finish: Finish, round: int, sequence: int, timeout_s: float) -> Tensor | None:
        began = perf_counter_ns()
        try:
            return finish(timeout_s)
        finally:
            self._timeline.add_span(Span("wait", round, began, perf_counter_ns(), self._neighbor, sequence))

    def check(self, frame: Tensor, expected: Header) -> None:
        self._link.check(frame, expected)

    def send(self, frame: Tensor) -> Wait | None:
        self._count(frame)
        return self._link.send(frame)

    def _count(self, frame: Tensor) -> None:
        if frame.numel() > HEADER_BYTES:  # a close frame is not counted
            self._add(frame.numel())

    def _add(self, sent_bytes: int) -> None:
        self._timeline.pushed_bytes[self._neighbor] += sent_bytes

    @property
    def supports_pushes(self) -> bool:
        return self._link.supports_pushes

    def receive(self, size: int) -> Tensor:
        return self._link.receive(size)

    def poll(self, size: int) -> Tensor | None:
        return self._link.poll(size)

    def has_room(self) -> bool:
        return self._link.has_room()

    def window(self, size: int) -> Window | None:
        if (window := self._link.window(size)) is not None:
            window.on_sent = self._add
        return window

    def start_send(self, frame: Tensor) -> None:
        self._count(frame)
        self._link.start_send(frame)

    def is_sent(self, frame: Tensor) -> bool:
        return self._link.is_sent(frame)

    def synchronize(self, timeout_s: float) -> None:
        self._link.synchronize(timeout_s)

    def release(self, frame: Tensor) -> None:
        self._link.release(frame)

    def close(self) -> None:
        self._link.close()


class TracedDriver(DriverWrapper):
    """Driver of one node whose rounds are recorded as spans, with the effects and the own work of their steps."""

    def __init__(self, driver: Driver, timeline: Timeline) -> None:
        super().__init__(driver)
        (self._node,) = self.hosted_nodes
        self._timeline = timeline
        self._under_way: dict[Ticket, Span] = {}
        self._is_asynchronous = False  # whether each node steps at its own pace
        self._message_counts: Counter[tuple[bool, int]] = Counter()  # of this round, by (is sent, neighbor)
        self._message_bytes: Counter[int] = Counter()  # to each neighbor so far

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._timeline.begin_round(round)
        self._message_counts.clear()
        began = perf_counter_ns()
        try:
            return self._driver.advance({self._node: self._trace_step(steps[self._node])}, round)
        finally:
            self._timeline.record("round", began, perf_counter_ns())

    def run_asynchronous(self, run: AsynchronousRun) -> None:
        self._is_asynchronous = True
        self._message_counts.clear()
        traced_run = TracedRun(run, self._timeline, self._trace_step)
        try:
            self._driver.run_asynchronous(traced_run)
        finally:
            traced_run.end_span()

    def _trace_step(self, step: Step) -> Step:
        """Return the same step, which also records its effects and its work between them."""
        traced_step = cast(Any, self._run_traced(step))
        traced_step.__qualname__ = getattr(step, "__qualname__", "step")  # error messages name it
        return cast(Step, traced_step)

    def _run_traced(self, step: Step) -> Generator[Effect[Any], Any, Tensor]:
        timeline, answer, has_received, exchanges = self._timeline, None, False, 0
        try:
            while True:
                resumed, first = perf_counter_ns(), len(timeline.current_spans)
                try:
                    effect = step.send(answer)
                except StopIteration as done:
                    self._record_own_work(resumed, perf_counter_ns(), first, has_received, sends=False)
                    return cast(Tensor, done.value)
                began = perf_counter_ns()
                sends = isinstance(effect, Exchange | Post | Mix)
                self._record_own_work(resumed, began, first, has_received, sends or isinstance(effect, Gather | Push))
                first = len(timeline.current_spans)
                try:
                    answer = yield effect
                except GeneratorExit:
                    if isinstance(effect, Receive | Poll):  # the run ended during the wait
                        timeline.record("wait" if effect.wait else "poll", began, perf_counter_ns())
                    raise
                self._record_effect(effect, answer, began, first, exchanges)
                exchanges += sends
                has_received = isinstance(effect, Exchange | Collect | Gather | Poll)
        finally:
            step.close()

    def _record_own_work(self, began: int, ended: int, first: int, has_received: bool, sends: bool) -> None:
        """Record the step's own work: mixing after it has received, encoding before it sends. The spans from index
        `first` on are steps of the local optimizer, already recorded, and are left out.
        """
        category: Category | None = "mix" if has_received else "encode" if sends else None
        if category is None:
            return
        for span in self._timeline.current_spans[first:]:
            self._timeline.record(category, began, span.began_ns)
            began = span.ended_ns
        self._timeline.record(category, began, ended)

    def _record_effect(self, effect: Effect[Any], answer: Any, began: int, first: int, exchanges: int) -> None:
        match effect:
            case Send() | Receive():
                self._record_message(effect, answer, began)
            case Push() | Poll():
                self._record_push(effect, answer or {}, began)
            case _:
                self._record_exchange(effect, answer, began, first, exchanges)

    def _record_exchange(self, effect: Effect[Any], answer: Any, began: int, first: int, exchanges: int) -> None:
        """Record an exchange from its sends and waits, the spans from index `first` on."""
        timeline = self._timeline
        if isinstance(effect, AllReduce | Gather):
            timeline.record("all-reduce" if isinstance(effect, AllReduce) else "gather", began, perf_counter_ns())
            return
        link_spans = timeline.current_spans[first:]
        if not link_spans:
            if isinstance(effect, Post) and effect.messages.sources:  # nothing is sent, but something is received
                self._under_way[answer] = Span("exchange", timeline.round, began, began, sequence=exchanges)
            return
        if isinstance(effect, Mix):
            timeline.record("mix", link_spans[-1].ended_ns, perf_counter_ns())
        if isinstance(effect, Exchange | Post | Mix):
            timeline.record("encode", began, link_spans[0].began_ns)
            exchange = Span(
                "exchange", timeline.round, link_spans[0].began_ns, link_spans[-1].ended_ns, sequence=exchanges
            )
            if isinstance(effect, Post):
                self._under_way[answer] = exchange
            else:
                timeline.add_span(exchange)
        elif isinstance(effect, Collect):
            timeline.add_span(self._under_way.pop(effect.ticket)._replace(ended_ns=link_spans[-1].ended_ns))

    def _record_message(self, effect: Send | Receive, answer: Any, began: int) -> None:
        """Record a message, which both ends number alike: by edge and direction, and by round if there are rounds."""
        category: Category = "send" if isinstance(effect, Send) else "wait" if effect.wait else "poll"
        if isinstance(effect, Receive) and answer is None:
            self._timeline.record(category, began, perf_counter_ns())
            return
        neighbor: int = effect.to if isinstance(effect, Send) else answer.sender
        if isinstance(effect, Send):
            self._message_bytes[neighbor] += HEADER_BYTES + payload_bytes(effect.payload)
        total_bytes = self._message_bytes[neighbor] if isinstance(effect, Send) else 0
        number = self._message_counts[isinstance(effect, Send), neighbor]
        self._message_counts[isinstance(effect, Send), neighbor] += 1
        message = number if self._is_asynchronous else None
        span = Span(category, self._timeline.round, began, perf_counter_ns(), neighbor, number, total_bytes, message)
        self._timeline.add_span(span)

    def _record_push(self, effect: Push | Poll, arrivals: Mapping[int, Arrival], began: int) -> None:
        """Record pushes to or from each neighbor, which both ends identify by the sender's step."""
        timeline, ended = self._timeline, perf_counter_ns()
        if isinstance(effect, Push):
            for neighbor in effect.to:
                sent_bytes = timeline.pushed_bytes.get(neighbor, 0)
                timeline.add_span(Span("send", timeline.round, began, ended, neighbor, 0, sent_bytes, effect.step))
            return
        category: Category = "wait" if effect.wait else "poll"
        for neighbor, arrival in arrivals.items():
            timeline.add_span(Span(category, timeline.round, began, ended, neighbor, 0, 0, arrival.step))
        if not arrivals:
            timeline.record(category, began, ended)
