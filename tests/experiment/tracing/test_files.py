"""Traces of real runs, ranks as threads: the models are the untraced ones, and the files are whole and say what was."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.errors import ConfigError, DivergedError
from decentral.experiment.tracing.files import (
    RankTrace,
    TraceEvent,
    align_clocks,
    rank_trace_path,
    read_rank_traces,
    write_merged_trace,
    write_rank_trace,
)
from decentral.experiment.tracing.recording import TraceSettings
from decentral.experiment.tracing.summary import summarize_traces
from decentral.runtime.timeline import Timeline
from tests.experiment.tracing.traced_runs import (
    NODES,
    ROUNDS,
    check_schema,
    check_shares,
    complete,
    lies_in,
    prepared,
    trained,
)

pytestmark = pytest.mark.timeout(120)

VARIATIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "atc over gloo": ("gloo", {"name": "dsgd", "order": "adapt-then-combine"}),
    "atc over shared memory": ("shared-memory", {"name": "dsgd", "order": "adapt-then-combine"}),
    "awc over gloo": ("gloo", {"name": "dsgd", "order": "adapt-while-communicate"}),
    "awc over shared memory": ("shared-memory", {"name": "dsgd", "order": "adapt-while-communicate"}),
    "cta, compressed": ("shared-memory", {"name": "dsgd", "order": "combine-then-adapt", "compression": "bf16"}),
    "every third round": ("gloo", {"name": "dsgd", "every": 3}),
    "all-reduce": ("gloo", {"name": "allreduce"}),
}


@pytest.mark.parametrize(("wire", "algorithm"), VARIATIONS.values(), ids=VARIATIONS.keys())
@pytest.mark.long_except("awc over gloo", "cta, compressed", "all-reduce")
def test_a_traced_run_leaves_the_same_models_and_whole_traces(
    tmp_path: Path, wire: str, algorithm: dict[str, Any]
) -> None:
    ready = prepared(tmp_path, algorithm, diagnostics=["gradients"])
    plain, seen = trained(ready, wire, None), trained(ready, wire, TraceSettings(tmp_path))
    for one, other in zip(plain, seen, strict=True):
        assert torch.equal(one, other) or algorithm["name"] == "allreduce"  # gloo's order of summation is its own
        torch.testing.assert_close(one, other, rtol=0, atol=1e-5)
    ranks = read_rank_traces(tmp_path)
    mixings = 0 if algorithm["name"] == "allreduce" else ROUNDS // algorithm.get("every", 1)
    for trace in ranks:
        check_schema(trace.traceEvents)
        counts = Counter(event.cat for event in complete(trace.traceEvents))
        assert counts["round"] == counts["forward"] == counts["backward"] == counts["local step"] == ROUNDS
        assert counts["evaluate"] == 3  # before, after round 4, at the end
        messages = mixings * (NODES - 1)
        assert counts["send"] == counts["wait"] == messages
        assert sum(event.ph == "b" for event in trace.traceEvents) == mixings
        assert mixings <= counts["mix"] <= 2 * mixings  # in two parts where the local step is between
        check_shares(trace)
    check_merged(align_clocks(ranks), messages * NODES)


def check_merged(events: Sequence[TraceEvent], messages: int) -> None:
    check_schema(events)
    starts, ends = ({event.id: event for event in events if event.ph == phase} for phase in "sf")
    assert len(starts) == len(ends) == sum(event.ph == "s" for event in events) == messages
    assert starts.keys() == ends.keys()
    for key, start in starts.items():
        assert start.ts <= ends[key].ts
        assert start.pid != ends[key].pid
        assert lies_in(start, events, "send")
        assert lies_in(ends[key], events, "wait")


def test_only_an_exchange_behind_computation_overlaps(tmp_path: Path) -> None:
    found = {}
    for order in ("adapt-then-combine", "adapt-while-communicate"):
        folder = tmp_path / order
        folder.mkdir()
        trained(prepared(folder, {"name": "dsgd", "order": order}), "shared-memory", TraceSettings(folder))
        found[order] = [rank.overlap for rank in summarize_traces(read_rank_traces(folder)).ranks]
    assert found["adapt-then-combine"] == [0.0] * NODES
    assert all(share is not None and 0 < share < 1 for share in found["adapt-while-communicate"])


def test_the_last_rounds_are_kept_and_the_others_told(tmp_path: Path) -> None:
    trained(prepared(tmp_path, {"name": "dsgd"}), "gloo", TraceSettings(tmp_path, rounds=2))
    ranks = read_rank_traces(tmp_path)
    for trace in ranks:
        assert (trace.otherData.rounds, trace.otherData.dropped_rounds) == (2, ROUNDS - 2)
        rounds = [event.name for event in complete(trace.traceEvents) if event.cat == "round"]
        assert rounds == [f"round {ROUNDS - 2}", f"round {ROUNDS - 1}"]
        (title,) = (event for event in trace.traceEvents if event.name == "process_name")
        assert "last 2 of 6 rounds" in (title.args or {})["name"]
        sent = [event.args["bytes"] for event in trace.traceEvents if event.ph == "C" and event.args]
        assert max(sent) == ROUNDS * min(sent) / (ROUNDS - 1)  # counted from the start, dropped rounds too
    check_merged(align_clocks(ranks), 2 * NODES * (NODES - 1))


def test_a_run_that_diverges_leaves_its_traces(tmp_path: Path) -> None:
    ready = prepared(tmp_path, {"name": "dsgd"}, optimizer={"lr": 1e30})
    with pytest.raises(DivergedError):
        trained(ready, "gloo", TraceSettings(tmp_path))
    ranks = read_rank_traces(tmp_path)
    assert len(ranks) == NODES
    for trace in ranks:
        check_schema(trace.traceEvents)
        assert 0 < trace.otherData.rounds < ROUNDS


def written(folder: Path, node: int, ahead_ns: int) -> None:
    """A rank of two whose clock is so far ahead; both send at 1 ms and wait from 2 to 3 ms of true time."""
    events = [
        TraceEvent(ph="M", name="process_name", pid=node),
        TraceEvent(ph="X", name="round 0", cat="round", pid=node, ts=500, dur=3000, args={"round": 0}),
        *(
            TraceEvent(
                ph="X",
                name=name,
                cat=name,
                pid=node,
                ts=began,
                dur=dur,
                args={"round": 0, "neighbor": 1 - node, "sequence": 0},
            )
            for name, began, dur in (("send", 1000, 100), ("wait", 2000, 1000))
        ),
    ]
    origin = {"label": "dsgd", "seed": 0, "node": node, "nodes": 2, "host": f"h{node}", "links": {}, "rounds": 1}
    clock = {"dropped_rounds": 0, "began_ns": 10**15 + ahead_ns, "ahead_ns": ahead_ns, "round_trip_ns": 200_000 * node}
    file = rank_trace_path(folder, node)
    file.parent.mkdir(exist_ok=True)
    trace = RankTrace.model_validate({"traceEvents": events, "otherData": origin | clock})
    file.write_text(trace.model_dump_json(exclude_none=True))


@pytest.mark.parametrize("ahead_ns", [0, 3_600 * 10**9, -7_000_000])
def test_a_clock_that_is_off_is_put_right(tmp_path: Path, ahead_ns: int) -> None:
    written(tmp_path, 0, 0)
    written(tmp_path, 1, ahead_ns)
    ranks = read_rank_traces(tmp_path)
    merged = align_clocks(ranks)
    for node in (0, 1):
        times = [event.ts for event in complete(merged) if event.pid == node]
        assert times == [0, 500, 1500]  # of the earliest event, and the same on both
    check_merged(
        [TraceEvent(ph="M", name=name, pid=0) for name in ("process_sort_index", "thread_name")] + merged, messages=2
    )
    assert summarize_traces(ranks).clock_error_us == (100 if ahead_ns else 0)


def test_a_message_whose_other_end_is_not_kept_has_no_arrow(tmp_path: Path) -> None:
    written(tmp_path, 0, 0)
    written(tmp_path, 1, 0)
    ranks = read_rank_traces(tmp_path)
    ranks[1].traceEvents.pop()  # node 1 does not wait
    arrows = [(event.ph, event.pid) for event in align_clocks(ranks) if event.ph in "sf"]
    assert sorted(arrows) == [("f", 0), ("s", 1)]


def test_a_summary_in_known_numbers(tmp_path: Path) -> None:
    written(tmp_path, 0, 0)
    written(tmp_path, 1, 0)
    found = summarize_traces(read_rank_traces(tmp_path))
    assert found.slowest_edge == (0, 1)
    for rank in found.ranks:
        assert rank.round_ms == 3
        assert rank.waited_ms == {1 - rank.node: 1.0}
        assert rank.slowest_neighbor == 1 - rank.node
        assert rank.overlap is None
        assert {name: share for name, share in rank.shares.items() if share} == pytest.approx(
            {"send": 0.1 / 3, "wait": 1 / 3, "other": 1.9 / 3}
        )


TORN: dict[str, Any] = {
    "cut": lambda text: text[: len(text) // 2],
    "empty": lambda text: "",
    "another document": lambda text: '{"methods": []}',
    "a negative duration": lambda text: text.replace('"dur":3000.0', '"dur":-3.0'),
    "another format": lambda text: text.replace('"format":1', '"format":9'),
}


@pytest.mark.parametrize("tear", TORN.values(), ids=TORN.keys())
def test_a_torn_file_is_named(tmp_path: Path, tear: Any) -> None:
    written(tmp_path, 0, 0)
    written(tmp_path, 1, 0)
    file = rank_trace_path(tmp_path, 1)
    torn = tear(file.read_text())
    assert torn != file.read_text()
    file.write_text(torn)
    with pytest.raises(ConfigError, match="not a full trace of a rank") as caught:
        read_rank_traces(tmp_path)
    assert str(file) in str(caught.value)


def test_no_trace_is_told(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"no trace in .*--trace"):
        read_rank_traces(tmp_path)


def test_traces_of_two_runs_are_refused(tmp_path: Path) -> None:
    written(tmp_path, 0, 0)
    written(tmp_path, 1, 0)
    file = rank_trace_path(tmp_path, 1)
    file.write_text(file.read_text().replace('"label":"dsgd"', '"label":"allreduce"'))
    with pytest.raises(ConfigError, match="has traces of two runs"):
        read_rank_traces(tmp_path)
    file.rename(rank_trace_path(tmp_path, 5))
    with pytest.raises(ConfigError, match=r"rank-5\.json contains the trace of node 1"):
        read_rank_traces(tmp_path)


def test_a_missing_rank_is_told_and_the_others_are_merged(tmp_path: Path) -> None:
    written(tmp_path, 1, 0)
    with pytest.warns(UserWarning, match="has no trace of node 0"):
        ranks = read_rank_traces(tmp_path)
    write_merged_trace(ranks, tmp_path / "trace.json")
    assert {event.pid for event in align_clocks(ranks)} == {1}
    with pytest.raises(ConfigError, match="cannot write"):
        write_merged_trace(ranks, tmp_path / "nowhere" / "trace.json")


def test_a_rank_that_saw_nothing_can_be_merged(tmp_path: Path) -> None:
    about = {"label": "dsgd", "seed": 0, "nodes": 1, "ahead_ns": 0, "round_trip_ns": 0}
    write_rank_trace(tmp_path, Timeline(0), about)
    ranks = read_rank_traces(tmp_path)
    assert [event.ph for event in align_clocks(ranks)] == ["M", "M", "M"]
    assert summarize_traces(ranks).ranks[0].round_ms is None
