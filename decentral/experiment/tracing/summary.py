"""Summarize what the ranks of a traced run spent their time on."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from statistics import median
from typing import NamedTuple, get_args

from decentral.experiment.results.comparison import Document
from decentral.experiment.tracing.files import RankTrace, TraceEvent
from decentral.runtime.timeline import Category

COMPUTATION = ("forward", "backward", "local step", "mix")
"""Categories of spans in which a rank computes, so that an exchange at the same time costs nothing."""
SHARES = tuple(name for name in get_args(Category) if name not in ("round", "evaluate", "exchange", "serve"))
"""Categories of the spans within a round, among which its time is divided."""


class RankSummary(Document):
    """Summary of one rank's rounds (its steps in an asynchronous run), without evaluations. Shares are of its time."""

    node: int
    host: str
    rounds: int
    dropped_rounds: int
    round_ms: float | None
    """Median time of a round; null without rounds."""
    shares: dict[str, float]
    """By category. Each moment counts for its innermost span, and `other` is the rest, so the shares add up to 1."""
    evaluation_s: float
    waited_ms: dict[int, float]
    """Mean wait for a message, by neighbor. They are waited for in turn, so the first wait includes shared delays."""
    slowest_neighbor: int | None
    """The neighbor with the longest total wait."""
    overlap: float | None
    """Share of the time of exchanges, from first send to last arrival, in which the rank computed; null without any."""
    sent_bytes: int
    """Sent to neighbors since the start of the run, with headers."""


class TraceSummary(Document):
    """Summary of all ranks of a run."""

    label: str
    nodes: int
    ranks: list[RankSummary]
    slowest_edge: tuple[int, int] | None
    """The edge with the longest total wait of both ends; a slow node shows in its edges too."""
    clock_error_us: float
    """Largest possible difference between the clocks of two ranks in the merged trace, without drift."""


class _Interval(NamedTuple):
    """A span in whole nanoseconds, so that rounding cannot make adjacent spans overlap."""

    began: int
    ended: int
    category: str


def summarize_traces(traces: Sequence[RankTrace]) -> TraceSummary:
    """Summarize the ranks of one run."""
    first = traces[0].otherData
    waited_ns: Counter[tuple[int, int]] = Counter()
    for trace in traces:
        for event in _select_waits(trace):
            low, high = sorted((event.pid, _get_neighbor(event)))
            waited_ns[low, high] += int(1000 * (event.dur or 0.0))
    # A rank's offset is accurate to half of its round trip, and the errors of two ranks may add up.
    clock_errors_us = sorted(trace.otherData.round_trip_ns / 2e3 for trace in traces if trace.otherData.ahead_ns)
    return TraceSummary(
        label=first.label,
        nodes=first.nodes,
        ranks=[summarize_rank(trace) for trace in traces],
        slowest_edge=waited_ns.most_common(1)[0][0] if waited_ns else None,
        clock_error_us=sum(clock_errors_us[-2:]),
    )


def summarize_rank(trace: RankTrace) -> RankSummary:
    """Summarize one rank."""
    origin = trace.otherData
    rounds = _select_events(trace, "round")
    waits: dict[int, list[float]] = defaultdict(list)
    for event in _select_waits(trace):
        waits[_get_neighbor(event)].append((event.dur or 0.0) / 1e3)
    sent: dict[str, int] = {}
    for event in trace.traceEvents:
        if event.ph == "C" and event.args is not None:
            sent[event.name] = max(sent.get(event.name, 0), event.args["bytes"])
    return RankSummary(
        node=origin.node,
        host=origin.host,
        rounds=origin.rounds,
        dropped_rounds=origin.dropped_rounds,
        round_ms=median((event.dur or 0.0) / 1e3 for event in rounds) if rounds else None,
        shares=compute_shares(trace.traceEvents),
        evaluation_s=sum(event.dur or 0.0 for event in _select_events(trace, "evaluate")) / 1e6,
        waited_ms={neighbor: sum(times) / len(times) for neighbor, times in sorted(waits.items())},
        slowest_neighbor=max(waits, key=lambda neighbor: sum(waits[neighbor]), default=None),
        overlap=compute_overlap(trace.traceEvents),
        sent_bytes=sum(sent.values()),
    )


def compute_shares(events: Iterable[TraceEvent]) -> dict[str, float]:
    """Compute each category's share of the time of all rounds, and the rest as `other`; empty without rounds."""
    exclusive_ns: Counter[str] = Counter()  # time in the spans of a category, without the spans nested in them
    total_ns = 0
    enclosing: list[_Interval] = []  # the spans around the current one, outermost first
    for span in sorted(_list_intervals(events), key=lambda span: (span.began, -span.ended)):
        duration_ns = span.ended - span.began
        while enclosing and enclosing[-1].ended <= span.began:
            enclosing.pop()
        if enclosing:
            exclusive_ns[enclosing[-1].category] -= duration_ns
        if enclosing or span.category == "round":  # spans outside of rounds do not count
            enclosing.append(span)
            exclusive_ns[span.category] += duration_ns
        if span.category == "round":
            total_ns += duration_ns
    if not total_ns:
        return {}
    return {name: exclusive_ns[name] / total_ns for name in SHARES} | {"other": exclusive_ns["round"] / total_ns}


def compute_overlap(events: Sequence[TraceEvent]) -> float | None:
    """Compute the share of the time of all exchanges in which the rank computed; None without exchanges."""
    computed = sorted((began, ended) for began, ended, category in _list_intervals(events) if category in COMPUTATION)
    begins = [began for began, _ in computed]
    ends = [ended for _, ended in computed]
    before = [0, *accumulate(ended - began for began, ended in computed)]  # time computed before the k-th span

    def computed_until(moment: int) -> int:
        """Return the nanoseconds for which the rank has computed before a moment."""
        begun_count = bisect_right(begins, moment)
        if begun_count == 0:
            return 0
        unfinished_ns = max(ends[begun_count - 1] - moment, 0)
        return before[begun_count] - unfinished_ns

    started = {event.id: _to_ns(event.ts) for event in events if event.ph == "b"}
    exchanges = [(started[event.id], _to_ns(event.ts)) for event in events if event.ph == "e" and event.id in started]
    total_ns = sum(ended - began for began, ended in exchanges)
    if not total_ns:
        return None
    return sum(computed_until(ended) - computed_until(began) for began, ended in exchanges) / total_ns


def _list_intervals(events: Iterable[TraceEvent]) -> Iterator[_Interval]:
    """Yield the events that are spans, as intervals."""
    for event in events:
        if event.ph == "X":
            began = _to_ns(event.ts)
            yield _Interval(began, began + _to_ns(event.dur or 0.0), event.cat or "")


def _to_ns(us: float) -> int:
    return round(1000 * us)


def _select_events(trace: RankTrace, category: Category) -> list[TraceEvent]:
    return [event for event in trace.traceEvents if event.cat == category and event.ph == "X"]


def _select_waits(trace: RankTrace) -> list[TraceEvent]:
    """List the waits that have a neighbor; in asynchronous runs, a wait that ended without a message has none."""
    return [event for event in _select_events(trace, "wait") if "neighbor" in (event.args or {})]


def _get_neighbor(event: TraceEvent) -> int:
    return int((event.args or {})["neighbor"])
