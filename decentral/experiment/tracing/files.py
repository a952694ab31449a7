"""Write and read timelines as JSON in the Trace Event Format, which Perfetto shows.

Each rank writes its own file. `write_merged_trace` joins these files into one, with all times on rank 0's clock.
"""

import json
import platform
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, NonNegativeFloat, NonNegativeInt, ValidationError

from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Document
from decentral.runtime.atomic_write import write_atomically
from decentral.runtime.timeline import Span, Timeline

TRACE_FOLDER = "trace"
"""Folder of the ranks' files, inside the run folder."""
_ARROW_INSIDE_US = 0.001
"""How long before the end of a wait its arrow ends: viewers assign an event at the very end to the next span."""


class _MessageKey(NamedTuple):
    """Identifies a message in the traces of both its sender and its receiver."""

    sender: int
    receiver: int
    round: int  # -1 in asynchronous runs
    sequence: int  # number of the message on this edge and in this round


class TraceEvent(BaseModel):
    """One event of a Chrome trace. Times are in microseconds."""

    model_config = ConfigDict(extra="forbid")

    ph: Literal["X", "b", "e", "C", "M", "s", "f"]
    """Kind of event: X a span, b and e the begin and end of an exchange, C a counter of sent bytes, M a title, s and f
    the start and finish of an arrow."""
    name: str
    pid: NonNegativeInt
    """The node."""
    tid: int = 0
    ts: NonNegativeFloat = 0.0
    """Time at which the event begins."""
    cat: str | None = None
    """Category; for a span, a `Category` of the timeline."""
    dur: NonNegativeFloat | None = None
    """Duration of a span."""
    id: str | None = None
    """Shared by the two events of an exchange or an arrow."""
    bp: Literal["e"] | None = None
    """`e` attaches the finish of an arrow to the enclosing span, in place of the next span."""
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
    """Write the spans that a timeline has kept to this rank's file.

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
    spans = list(timeline.spans())
    span_events = [event for span in spans for event in _build_span_events(span, timeline)]
    ended_ns = max((span.ended_ns for span in spans), default=timeline.began_ns)
    # Background threads record no spans, so the bytes that they have sent appear once, at the end.
    final_counters = [
        _build_counter_event(timeline, ended_ns, neighbor, total_bytes)
        for neighbor, total_bytes in timeline.pushed_bytes.items()
        if total_bytes
    ]
    events = [*_build_title_events(origin), *_sort_events([*span_events, *final_counters])]
    write_atomically(file, _encode_trace(events, origin.model_dump()))


def _encode_trace(events: Sequence[TraceEvent], other_data: Mapping[str, Any]) -> bytes:
    document = {
        "traceEvents": [event.model_dump(exclude_none=True) for event in events],
        "displayTimeUnit": "ms",
        "otherData": other_data,
    }
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _build_title_events(origin: TraceOrigin) -> Iterator[TraceEvent]:
    """Yield the events that label a rank's track in the viewer, and sort the tracks by node."""
    node = origin.node
    all_rounds = origin.rounds + origin.dropped_rounds
    kept_rounds = f", last {origin.rounds} of {all_rounds} rounds" if origin.dropped_rounds else ""
    yield TraceEvent(ph="M", name="process_name", pid=node, args={"name": f"node {node} ({origin.host}{kept_rounds})"})
    yield TraceEvent(ph="M", name="process_sort_index", pid=node, args={"sort_index": node})
    yield TraceEvent(ph="M", name="thread_name", pid=node, args={"name": origin.label})


def _build_span_events(span: Span, timeline: Timeline) -> Iterator[TraceEvent]:
    """Yield a span's events, in microseconds since the timeline began."""
    node = timeline.node
    began = _to_us(span.began_ns - timeline.began_ns)
    ended = _to_us(span.ended_ns - timeline.began_ns)
    if span.category == "exchange":
        key = f"{node}/{span.round}/{span.sequence}"
        args = {"round": span.round, "sequence": span.sequence}
        yield TraceEvent(ph="b", name="exchange", cat="exchange", pid=node, ts=began, id=key, args=args)
        yield TraceEvent(ph="e", name="exchange", cat="exchange", pid=node, ts=ended, id=key)
        return
    args = {"round": span.round}
    if span.neighbor >= 0:
        args["neighbor"] = span.neighbor
        if span.message is None:
            args["sequence"] = span.sequence
        else:
            args["message"] = span.message
    yield TraceEvent(
        ph="X", name=_name_span(span), cat=span.category, pid=node, ts=began, dur=round(ended - began, 3), args=args
    )
    if span.category == "send":
        yield _build_counter_event(timeline, span.began_ns, span.neighbor, span.total_bytes)


def _build_counter_event(timeline: Timeline, at_ns: int, neighbor: int, total_bytes: int) -> TraceEvent:
    at_us = _to_us(at_ns - timeline.began_ns)
    return TraceEvent(
        ph="C", name=f"bytes to node {neighbor}", pid=timeline.node, ts=at_us, args={"bytes": total_bytes}
    )


def _to_us(ns: int) -> float:
    return ns / 1000


def _name_span(span: Span) -> str:
    match span.category:
        case "round":
            return f"round {span.round}"
        case "send":
            return f"send to node {span.neighbor}"
        case "wait" if span.neighbor >= 0:
            return f"wait for node {span.neighbor}"
        case "poll" if span.neighbor >= 0:
            return f"poll: message from node {span.neighbor}"
        case _:
            return span.category


def _sort_events(events: Iterable[TraceEvent]) -> list[TraceEvent]:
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
            "and give its run folder (for `speedup`, the folder of one method and seed)"
        )
    traces = sorted((_read_rank_trace(file) for file in files), key=lambda trace: trace.otherData.node)
    _check_one_run(run, traces)
    return traces


def _read_rank_trace(file: Path) -> RankTrace:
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
                f"{run / TRACE_FOLDER} has traces of two runs: {first.label} on {first.nodes} nodes (node "
                f"{first.node}) and {other.label} on {other.nodes} (node {other.node}); keep the files of only one run"
            )
    if missing := sorted(set(range(first.nodes)) - {trace.otherData.node for trace in traces}):
        warnings.warn(
            f"{run / TRACE_FOLDER} has no trace of node {', '.join(map(str, missing))}; copy it from its machine",
            stacklevel=2,
        )


def align_clocks(traces: Sequence[RankTrace]) -> list[TraceEvent]:
    """Shift all ranks' events to rank 0's clock, sorted by time from 0, and add an arrow for each message."""
    starts_ns = [trace.otherData.began_ns - trace.otherData.ahead_ns for trace in traces]  # on rank 0's clock
    times_ns = [
        start_ns + 1000 * event.ts
        for start_ns, trace in zip(starts_ns, traces, strict=True)
        for event in trace.traceEvents
        if event.ph != "M"
    ]
    earliest_ns = min(times_ns, default=0.0)
    titles = []
    timed = []
    for start_ns, trace in zip(starts_ns, traces, strict=True):
        for event in trace.traceEvents:
            if event.ph == "M":
                titles.append(event)
            else:
                shifted = max(round(event.ts + (start_ns - earliest_ns) / 1000, 3), 0.0)
                timed.append(event.model_copy(update={"ts": shifted}))
    return [*titles, *_sort_events([*timed, *build_flow_events(timed)])]


def build_flow_events(events: Iterable[TraceEvent]) -> Iterator[TraceEvent]:
    """Yield an arrow from each send to the wait or poll that received the message, if both are recorded.

    A push has no arrow if a later push replaced it, or was added to it, before the receiver's poll.
    """
    waits: dict[_MessageKey, TraceEvent] = {}
    sends: dict[_MessageKey, TraceEvent] = {}
    for event in events:
        args = event.args
        if event.cat not in ("send", "wait", "poll") or args is None or "neighbor" not in args:
            continue
        round_and_sequence = (-1, args["message"]) if "message" in args else (args["round"], args["sequence"])
        if event.cat == "send":
            sends[_MessageKey(event.pid, args["neighbor"], *round_and_sequence)] = event
        else:
            waits[_MessageKey(args["neighbor"], event.pid, *round_and_sequence)] = event
    for message, send in sends.items():
        if wait := waits.get(message):
            low, high = sorted((message.sender, message.receiver))
            name = f"{low}-{high}/{message.round}/{message.sequence}/{message.sender}"
            arrow_id = sha256(name.encode()).hexdigest()[:16]  # Perfetto's page reads ids as hexadecimal numbers
            ending = wait.ts + max((wait.dur or 0.0) - _ARROW_INSIDE_US, 0.0)
            yield TraceEvent(ph="s", name="message", cat="message", pid=message.sender, ts=send.ts, id=arrow_id)
            yield TraceEvent(
                ph="f", name="message", cat="message", pid=message.receiver, ts=ending, id=arrow_id, bp="e"
            )


def write_merged_trace(traces: Sequence[RankTrace], out: Path) -> None:
    """Write the traces of all ranks as one file.

    Raises:
        ConfigError: the file cannot be written.
    """
    other_data = {"ranks": [trace.otherData.model_dump() for trace in traces]}
    try:
        write_atomically(out, _encode_trace(align_clocks(traces), other_data))
    except OSError as error:
        raise ConfigError(f"cannot write {out}: {error.strerror}; give another file with -o") from error
