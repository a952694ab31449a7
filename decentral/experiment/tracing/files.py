"""Write timelines as JSON in the Trace Event Format, for Perfetto: one file per rank, and one of all on rank 0's clock.

Spans are complete events (X), exchanges are asynchronous events (b, e), and the bytes sent per edge are counters (C).
"""

import json
import platform
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, NonNegativeFloat, NonNegativeInt, ValidationError

from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Document
from decentral.runtime.atomic_write import write_atomically
from decentral.runtime.timeline import Span, Timeline

TRACE_FOLDER = "trace"
"""Folder of the ranks' files, inside the run folder."""
_ARROW_INSIDE_US = 0.001
"""How long before the end of a wait its arrow ends: viewers assign an event at the very end to the next span."""


_MessageKey = tuple[int, int, int, int]
"""Sender, receiver, round (-1 in asynchronous runs), and the message's number on that edge and in that round."""


class TraceEvent(BaseModel):
    """One event of a Chrome trace. Times are in microseconds."""

    model_config = ConfigDict(extra="forbid")

    ph: Literal["X", "b", "e", "C", "M", "s", "f"]
    name: str
    pid: NonNegativeInt
    """The node."""
    tid: int = 0
    ts: NonNegativeFloat = 0.0
    cat: str | None = None
    dur: NonNegativeFloat | None = None
    id: str | None = None
    bp: Literal["e"] | None = None
    args: dict[str, Any] | None = None


class TraceOrigin(Document):
    """Origin of a rank's file, and the offset of its clock."""

    format: Literal[1] = 1
    label: str
    """Label of the method."""
    seed: int
    node: NonNegativeInt
    nodes: int
    host: str
    links: dict[int, str]
    """Name of the transport to each neighbor."""
    rounds: int
    """Number of rounds in the file, the last ones of the run."""
    dropped_rounds: int
    """Number of earlier rounds."""
    began_ns: int
    """Time 0 of the events on the rank's own clock."""
    ahead_ns: int
    """The rank's clock minus rank 0's at the start of the run, accurate to half of `round_trip_ns`, without drift."""
    round_trip_ns: int
    """Round-trip time of the ping that `ahead_ns` was measured with."""


class RankTrace(BaseModel):
    """Content of the file of one rank."""

    model_config = ConfigDict(extra="forbid")

    traceEvents: list[TraceEvent]  # noqa: N815  the format's own name
    displayTimeUnit: Literal["ms"] = "ms"  # noqa: N815
    otherData: TraceOrigin  # noqa: N815


def rank_trace_path(folder: Path, node: int) -> Path:
    """Return the path of one rank's file in a run folder."""
    return folder / TRACE_FOLDER / f"rank-{node}.json"


def write_rank_trace(folder: Path, timeline: Timeline, origin_fields: Mapping[str, Any]) -> None:
    """Write the kept spans of a timeline.

    Args:
        folder: run folder.
        origin_fields: fields of `TraceOrigin` that are not in the timeline.
    """
    origin = TraceOrigin(
        node=timeline.node,
        host=platform.node(),
        links=timeline.links,
        rounds=timeline.rounds_seen - timeline.dropped_rounds,
        dropped_rounds=timeline.dropped_rounds,
        began_ns=timeline.began_ns,
        **origin_fields,
    )
    file = rank_trace_path(folder, timeline.node)
    file.parent.mkdir(parents=True, exist_ok=True)
    spans = [*timeline.spans()]
    timed = [event for span in spans for event in _events(span, timeline)]
    ended_ns = max((span.ended_ns for span in spans), default=timeline.began_ns)
    last = (_counter_event(timeline, ended_ns, *edge) for edge in timeline.pushed_bytes.items() if edge[1])
    events = [*_titles(origin), *_in_order([*timed, *last])]
    write_atomically(file, _chrome(events, origin.model_dump()))


def _chrome(events: Sequence[TraceEvent], other: Mapping[str, Any]) -> bytes:
    document = {
        "traceEvents": [event.model_dump(exclude_none=True) for event in events],
        "displayTimeUnit": "ms",
        "otherData": other,
    }
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _titles(origin: TraceOrigin) -> Iterator[TraceEvent]:
    node = origin.node
    last = origin.rounds + origin.dropped_rounds
    kept_rounds = f", last {origin.rounds} of {last} rounds" if origin.dropped_rounds else ""
    yield TraceEvent(ph="M", name="process_name", pid=node, args={"name": f"node {node} ({origin.host}{kept_rounds})"})
    yield TraceEvent(ph="M", name="process_sort_index", pid=node, args={"sort_index": node})
    yield TraceEvent(ph="M", name="thread_name", pid=node, args={"name": origin.label})


def _events(span: Span, timeline: Timeline) -> Iterator[TraceEvent]:
    """Yield a span's events, in microseconds since the timeline began."""
    node = timeline.node
    began = _us(span.began_ns - timeline.began_ns)
    ended = _us(span.ended_ns - timeline.began_ns)
    if span.category == "exchange":
        key = f"{node}/{span.round}/{span.sequence}"
        args = {"round": span.round, "sequence": span.sequence}
        yield TraceEvent(ph="b", name="exchange", cat="exchange", pid=node, ts=began, id=key, args=args)
        yield TraceEvent(ph="e", name="exchange", cat="exchange", pid=node, ts=ended, id=key)
        return
    args = {"round": span.round}
    if span.neighbor >= 0:
        named = {"sequence": span.sequence} if span.message is None else {"message": span.message}
        args |= {"neighbor": span.neighbor} | named
    yield TraceEvent(
        ph="X", name=_name(span), cat=span.category, pid=node, ts=began, dur=round(ended - began, 3), args=args
    )
    if span.category == "send":
        yield _counter_event(timeline, span.began_ns, span.neighbor, span.total_bytes)


def _counter_event(timeline: Timeline, at_ns: int, neighbor: int, total_bytes: int) -> TraceEvent:
    at_us = _us(at_ns - timeline.began_ns)
    return TraceEvent(
        ph="C", name=f"bytes to node {neighbor}", pid=timeline.node, ts=at_us, args={"bytes": total_bytes}
    )


def _us(ns: int) -> float:
    return ns / 1000


def _name(span: Span) -> str:
    match span.category:
        case "round":
            return f"round {span.round}"
        case "send":
            return f"send to node {span.neighbor}"
        case "wait" if span.neighbor >= 0:
            return f"wait for node {span.neighbor}"
        case "poll" if span.neighbor >= 0:
            return f"found from node {span.neighbor}"
        case _:
            return span.category


def _in_order(events: Iterable[TraceEvent]) -> list[TraceEvent]:
    """Sort events by time; of two that begin together the longer comes first, so that the shorter nests in it."""
    return sorted(events, key=lambda event: (event.ts, -(event.dur or 0.0)))


def read_rank_traces(run: Path) -> list[RankTrace]:
    """Read the files of all ranks, sorted by node. Warn if some are missing.

    Raises:
        ConfigError: there are no files, one is invalid, or they are from different runs.
    """
    files = sorted((run / TRACE_FOLDER).glob("rank-*.json"))
    if not files:
        raise ConfigError(
            f"no trace in {run}: found no {TRACE_FOLDER}/rank-*.json; record one with `decentral train FILE --trace` "
            "and give its run folder (of `speedup`, the folder of one method and seed)"
        )
    traces = sorted((_read(file) for file in files), key=lambda trace: trace.otherData.node)
    _check_one_run(run, traces)
    return traces


def _read(file: Path) -> RankTrace:
    try:
        trace = RankTrace.model_validate_json(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field = ".".join(str(part) for part in first["loc"]) or "the file"
        raise ConfigError(f"{file} is not a full trace of a rank ({field}: {first['msg']}); record it again") from error
    if file.name != f"rank-{trace.otherData.node}.json":
        raise ConfigError(f"{file} contains the trace of node {trace.otherData.node}; restore its original name")
    return trace


def _check_one_run(run: Path, traces: Sequence[RankTrace]) -> None:
    first = traces[0].otherData
    for other in (trace.otherData for trace in traces):
        if (other.nodes, other.label, other.seed) != (first.nodes, first.label, first.seed):
            raise ConfigError(
                f"{run / TRACE_FOLDER} has traces of two runs: {first.label} on {first.nodes} nodes (node {first.node})"
                f" and {other.label} on {other.nodes} (node {other.node}); keep the files of one"
            )
    if missing := sorted(set(range(first.nodes)) - {trace.otherData.node for trace in traces}):
        warnings.warn(
            f"{run / TRACE_FOLDER} has no trace of node {', '.join(map(str, missing))}; copy it from its machine",
            stacklevel=2,
        )


def align_clocks(traces: Sequence[RankTrace]) -> list[TraceEvent]:
    """Shift all ranks' events to rank 0's clock, sorted by time from 0, and add an arrow for each message."""
    starts = [trace.otherData.began_ns - trace.otherData.ahead_ns for trace in traces]
    firsts = [
        start + 1000 * event.ts
        for start, trace in zip(starts, traces, strict=True)
        for event in trace.traceEvents
        if event.ph != "M"
    ]
    earliest = min(firsts, default=0.0)
    titles = []
    timed = []
    for start, trace in zip(starts, traces, strict=True):
        for event in trace.traceEvents:
            if event.ph == "M":
                titles.append(event)
            else:
                shifted = max(round(event.ts + (start - earliest) / 1000, 3), 0.0)
                timed.append(event.model_copy(update={"ts": shifted}))
    return [*titles, *_in_order([*timed, *build_flow_events(timed)])]


def build_flow_events(events: Iterable[TraceEvent]) -> Iterator[TraceEvent]:
    """Yield an arrow from each send to the wait or poll that received the message, if both are recorded.

    A push has no arrow if a later push replaced it, or was added to it, before the receiver's poll.
    """
    waits: dict[_MessageKey, TraceEvent] = {}
    sends: dict[_MessageKey, TraceEvent] = {}
    for event in events:
        if event.cat in ("send", "wait", "poll") and event.args is not None and "neighbor" in event.args:
            sender = event.pid
            receiver = event.args["neighbor"]
            args = event.args
            if event.cat != "send":
                sender, receiver = receiver, sender
            number = (-1, args["message"]) if "message" in args else (args["round"], args["sequence"])
            message_key = sender, receiver, *number
            (sends if event.cat == "send" else waits)[message_key] = event
    for (sender, receiver, round, sequence), send in sends.items():
        if wait := waits.get((sender, receiver, round, sequence)):
            edge = "{}-{}".format(*sorted((sender, receiver)))
            # Perfetto's page reads these names as hexadecimal numbers.
            key = sha256(f"{edge}/{round}/{sequence}/{sender}".encode()).hexdigest()[:16]
            ending = wait.ts + max((wait.dur or 0.0) - _ARROW_INSIDE_US, 0.0)
            yield TraceEvent(ph="s", name="message", cat="message", pid=sender, ts=send.ts, id=key)
            yield TraceEvent(ph="f", name="message", cat="message", pid=receiver, ts=ending, id=key, bp="e")


def write_merged_trace(traces: Sequence[RankTrace], out: Path) -> None:
    """Write the traces of all ranks as one file.

    Raises:
        ConfigError: the file cannot be written.
    """
    other = {"ranks": [trace.otherData.model_dump() for trace in traces]}
    try:
        write_atomically(out, _chrome(align_clocks(traces), other))
    except OSError as error:
        raise ConfigError(f"cannot write {out}: {error.strerror}; give another file with -o") from error
