"""Runs with a trace, and checks of its events."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from decentral.config.loading import load_experiment
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.run import run_rank
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tracing.files import RankTrace, TraceEvent
from decentral.experiment.tracing.recording import TraceSettings
from decentral.experiment.tracing.summary import SHARES, compute_shares
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

NODES, ROUNDS, EVERY = 3, 6, 4
BASE: dict[str, Any] = {
    "nodes": NODES,
    "rounds": ROUNDS,
    "batch_size": 8,
    "evaluate_every": EVERY,
    "data": "digits",
    "model": {"name": "mlp", "hidden": [16]},
    "optimizer": {"lr": 0.1, "momentum": 0.9},
    "topology": "ring",
    "diagnostics": [],
}


def prepared(folder: Path, algorithm: dict[str, Any], **changes: Any) -> PreparedRun:
    path = folder / "experiment.yaml"
    path.write_text(yaml.safe_dump({**BASE, "algorithm": algorithm, **changes}))
    return prepare_main_method(load_experiment(path).experiment)


def trained(ready: PreparedRun, wire: str, tracing: TraceSettings | None) -> list[torch.Tensor]:
    def work(world: World) -> torch.Tensor:
        return flat_parameters(
            run_rank(world, ready, epoch=1, run=7, observe=lambda _: None, tracing=tracing)[world.rank]
        )

    return on_ranks(ready.nodes, work, wire=wire)


def complete(events: Sequence[TraceEvent]) -> list[TraceEvent]:
    return [event for event in events if event.ph == "X"]


def ns(us: float) -> int:
    return round(us * 1000)


def end(event: TraceEvent) -> int:
    assert event.dur is not None
    return ns(event.ts) + ns(event.dur)


def check_schema(events: Sequence[TraceEvent]) -> None:
    """What the Trace Event Format asks of a file."""
    timed = [event for event in events if event.ph != "M"]
    assert [event.ts for event in timed] == sorted(event.ts for event in timed)
    titles = {event.name for event in events if event.ph == "M"}
    assert titles == {"process_name", "process_sort_index", "thread_name"}
    open_by_node: dict[int, list[int]] = {}
    for event in complete(timed):
        around = open_by_node.setdefault(event.pid, [])
        while around and around[-1] <= ns(event.ts):
            around.pop()
        assert not around or end(event) <= around[-1], f"{event} ends after what it began in"
        around.append(end(event))
    begun, ended = (Counter(event.id for event in timed if event.ph == phase) for phase in "be")
    assert begun == ended
    assert set(begun.values()) <= {1}


def check_shares(trace: RankTrace) -> None:
    found = compute_shares(trace.traceEvents)
    assert set(found) == {*SHARES, "other"}
    assert min(found.values()) >= 0
    assert sum(found.values()) == pytest.approx(1)
    assert min(found["forward"], found["backward"]) > 0


def lies_in(arrow: TraceEvent, events: Sequence[TraceEvent], category: str) -> bool:
    return any(
        event.cat == category
        and event.pid == arrow.pid
        and ns(event.ts) <= ns(arrow.ts) < max(end(event), ns(event.ts) + 1)
        for event in complete(events)
    )
