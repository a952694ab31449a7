"""Steps of one node recorded on a timeline; in an asynchronous run each is a round, numbered by the node's count."""

from collections import Counter
from collections.abc import Callable, Mapping
from time import perf_counter_ns
from typing import Any

from torch import Tensor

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
    Respond,
    Send,
    Ticket,
)
from decentral.runtime.drivers.driver import FinishedStep, Step, advance_step
from decentral.runtime.timeline import Category, Span, Timeline
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes


class StepTracer:
    """Records the rounds of one node as spans, with the effects and the own work of their steps."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._under_way: dict[Ticket, Span] = {}
        self._is_asynchronous = False  # whether each node steps at its own pace
        self._message_counts: Counter[tuple[bool, int]] = Counter()  # of this round, by (is sent, neighbor)
        self._message_bytes: Counter[int] = Counter()  # to each neighbor so far

    def begin_segment(self) -> None:
        """Begin a segment of an asynchronous run, within which messages are numbered."""
        self._is_asynchronous = True
        self._message_counts.clear()

    def trace_round(self, step: Step, round: int) -> Step:
        """Return the same step, which also records its effects and its work between them."""
        self._timeline.begin_round(round)
        if not self._is_asynchronous:
            self._message_counts.clear()
        return self._trace(step, "round", perf_counter_ns())

    def trace_serving(self, serve: Callable[[], Step]) -> Callable[[], Step]:
        """Return a function that returns the same step as `serve`, which is recorded too."""
        return lambda: self._trace(serve(), "serve", perf_counter_ns())

    async def _trace(self, step: Step, category: Category, opened: int) -> Tensor:
        timeline = self._timeline
        answer = None
        has_received = False
        exchanges = 0
        try:
            while True:
                resumed, first = perf_counter_ns(), len(timeline.current_spans)
                effect = advance_step(step, answer)
                began = perf_counter_ns()
                if isinstance(effect, FinishedStep):
                    self._record_own_work(resumed, began, first, has_received, sends=False)
                    return effect.loss
                sends = isinstance(effect, Exchange | Post | Mix)
                self._record_own_work(resumed, began, first, has_received, sends or isinstance(effect, Gather | Push))
                first = len(timeline.current_spans)
                try:
                    answer = await effect
                except GeneratorExit:
                    if isinstance(effect, Receive | Poll):  # the run ended during the wait
                        timeline.record("wait" if effect.wait else "poll", began, perf_counter_ns())
                    raise
                self._record_effect(effect, answer, began, first, exchanges)
                exchanges += sends
                has_received = isinstance(effect, Exchange | Collect | Gather | Poll)
        finally:
            step.close()
            timeline.record(category, opened, perf_counter_ns())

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
            case Respond():
                self._timeline.record("mix", began, perf_counter_ns())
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
        timeline = self._timeline
        ended = perf_counter_ns()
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
