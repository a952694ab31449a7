"""Records the steps of one node on its timeline, if the run is traced.

A span is a named interval of time. The wrapped links of `traced_links.py` record the sends and waits of exchanges; this
file adds the spans around them. In an asynchronous run each step counts as a round, numbered by the node's own count.
"""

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
from decentral.runtime.transport.frames import count_frame_bytes


class StepTracer:
    """Wraps the steps of one node, to record each step, its effects, and its work between the effects as spans."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._under_way: dict[Ticket, Span] = {}  # the spans of posted exchanges, which end when they are collected
        self._is_asynchronous = False  # whether each node steps at its own pace
        self._message_counts: Counter[tuple[bool, int]] = Counter()  # of this round, by (is sent, neighbor)
        self._message_bytes: Counter[int] = Counter()  # to each neighbor so far

    def begin_segment(self) -> None:
        """Begin a segment of an asynchronous run, within which messages are numbered."""
        self._is_asynchronous = True
        self._message_counts.clear()

    def trace_round(self, step: Step, round: int) -> Step:
        """Begin a round on the timeline, and return a wrapper of its step that records the step's spans."""
        self._timeline.begin_round(round)
        if not self._is_asynchronous:
            self._message_counts.clear()
        return self._trace(step, "round", perf_counter_ns())

    def trace_serving(self, serve: Callable[[], Step]) -> Callable[[], Step]:
        """Wrap `serve`, which returns the step in which a node only answers others, to record that step too."""
        return lambda: self._trace(serve(), "serve", perf_counter_ns())

    async def _trace(self, step: Step, category: Category, opened_ns: int) -> Tensor:
        timeline = self._timeline
        answer = None
        has_received = False
        exchange_number = 0
        try:
            while True:
                resumed = perf_counter_ns()
                first_span = len(timeline.current_spans)
                effect = advance_step(step, answer)
                began = perf_counter_ns()
                if isinstance(effect, FinishedStep):
                    self._record_own_work(resumed, began, first_span, has_received, sends=False)
                    return effect.loss
                begins_exchange = isinstance(effect, Exchange | Post | Mix)
                sends = begins_exchange or isinstance(effect, Gather | Push)
                self._record_own_work(resumed, began, first_span, has_received, sends)
                first_span = len(timeline.current_spans)
                try:
                    answer = await effect
                except GeneratorExit:
                    if isinstance(effect, Receive | Poll):  # the run ended during the wait
                        timeline.record("wait" if effect.wait else "poll", began, perf_counter_ns())
                    raise
                self._record_effect(effect, answer, began, first_span, exchange_number)
                if begins_exchange:
                    exchange_number += 1
                has_received = isinstance(effect, Exchange | Collect | Gather | Poll)
        finally:
            step.close()
            timeline.record(category, opened_ns, perf_counter_ns())

    def _record_own_work(self, began: int, ended: int, first_span: int, has_received: bool, sends: bool) -> None:
        """Record the step's work between two effects: as mixing if it has just received, else as encoding if it sends.

        The spans from index `first_span` on are steps of the local optimizer. Their time is left out.
        """
        if not (has_received or sends):
            return
        category: Category = "mix" if has_received else "encode"
        for span in self._timeline.current_spans[first_span:]:
            self._timeline.record(category, began, span.began_ns)
            began = span.ended_ns
        self._timeline.record(category, began, ended)

    def _record_effect(
        self, effect: Effect[Any], answer: Any, began: int, first_span: int, exchange_number: int
    ) -> None:
        match effect:
            case Send():
                self._message_bytes[effect.to] += count_frame_bytes(effect.payload)
                self._record_message("send", effect.to, began, self._message_bytes[effect.to])
            case Receive():
                category: Category = "wait" if effect.wait else "poll"
                if answer is None:
                    self._timeline.record(category, began, perf_counter_ns())
                else:
                    self._record_message(category, answer.sender, began)
            case Respond():
                self._timeline.record("mix", began, perf_counter_ns())
            case Push() | Poll():
                self._record_push(effect, answer or {}, began)
            case _:
                self._record_exchange(effect, answer, began, first_span, exchange_number)

    def _record_exchange(
        self, effect: Effect[Any], answer: Any, began: int, first_span: int, exchange_number: int
    ) -> None:
        """Record a collective, or an exchange around the spans that its links have added from index `first_span` on."""
        timeline = self._timeline
        if isinstance(effect, AllReduce | Gather):
            timeline.record("all-reduce" if isinstance(effect, AllReduce) else "gather", began, perf_counter_ns())
            return
        link_spans = timeline.current_spans[first_span:]
        if not link_spans:
            if isinstance(effect, Post) and effect.messages.sources:  # nothing is sent, but something is received
                self._under_way[answer] = Span("exchange", timeline.round, began, began, sequence=exchange_number)
            return
        if isinstance(effect, Mix):
            timeline.record("mix", link_spans[-1].ended_ns, perf_counter_ns())
        if isinstance(effect, Exchange | Post | Mix):
            timeline.record("encode", began, link_spans[0].began_ns)
            exchange = Span(
                "exchange", timeline.round, link_spans[0].began_ns, link_spans[-1].ended_ns, sequence=exchange_number
            )
            if isinstance(effect, Post):
                self._under_way[answer] = exchange
            else:
                timeline.add_span(exchange)
        elif isinstance(effect, Collect):
            timeline.add_span(self._under_way.pop(effect.ticket)._replace(ended_ns=link_spans[-1].ended_ns))

    def _record_message(self, category: Category, neighbor: int, began: int, total_bytes: int = 0) -> None:
        """Record a message, which both ends number alike: by edge and direction, and by round if there are rounds."""
        is_sent = category == "send"
        number = self._message_counts[is_sent, neighbor]
        self._message_counts[is_sent, neighbor] += 1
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
