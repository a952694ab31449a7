"""`simulate` with `transport.survive`: gossip goes on without a node that has crashed."""

import json
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.errors import LostNeighborError, Notice
from decentral.experiment.api.experiments import load
from decentral.experiment.preparation.unused_settings import warn_unused_settings

EXPERIMENT = {
    "nodes": 4,
    "rounds": 12,
    "evaluate_every": 4,
    "data": "digits",
    "model": {"name": "mlp", "hidden": [4]},
    "optimizer": {"lr": 0.1, "momentum": 0.5},
    "algorithm": "gradient-tracking",
    "topology": "ring",
    "transport": {"survive": True},
}
CRASH = {"node": 0, "from_s": 0.025}


def simulate(folder: Path, clock: Any, into: str = "out", **settings: Any) -> list[dict[str, Any]]:
    decentral.simulate(EXPERIMENT | {"clock": clock} | settings, **{into: folder})
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def list_missing(rows: list[dict[str, Any]]) -> list[list[int]]:
    return [[node for node, value in enumerate(row["node_accuracy"]) if value is None] for row in rows]


def test_a_node_is_left_out_until_it_is_back_and_the_log_replays_that(tmp_path: Path) -> None:
    rows = simulate(tmp_path / "a", {"crashes": [CRASH | {"until_s": 0.06}], "log": True})
    assert list_missing(rows) == [[], [0], [], []]
    assert simulate(tmp_path / "b", {"replay": str(tmp_path / "a" / "events.jsonl")}) == rows


def test_until_a_crash_models_and_virtual_times_are_those_without_one(tmp_path: Path) -> None:
    clock, late = {"varies": "log-normal", "loss": 0.1}, {"crashes": [CRASH | {"from_s": 99}]}
    assert simulate(tmp_path / "a", clock | late, rounds=4) == simulate(tmp_path / "b", clock, rounds=4)


def test_a_checkpoint_without_a_node_resumes_with_all(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"clock": {"crashes": [CRASH | {"from_s": 0.1}]}, "checkpoint": {"every": 12}}
    simulate(tmp_path / "a", **settings)
    assert list_missing(simulate(tmp_path / "a", into="resume", rounds=16, **settings)) == [[], [], [], [0], []]


def test_a_run_ends_if_all_nodes_are_down(tmp_path: Path) -> None:
    with pytest.raises(LostNeighborError, match="all nodes are down in round 2"):
        simulate(tmp_path / "a", {"crashes": [CRASH | {"node": node} for node in range(4)]})


@pytest.mark.parametrize(
    ("settings", "notice"),
    [
        ({"transport": {"survive": True, "late": "drop", "restarts": 1}}, "ignore transport.restarts, transport.late"),
        ({"clock": {"stragglers": [{"node": 1}]}}, "never evict a straggler"),
        ({"clock": {"crashes": [CRASH | {"rejoin": "own"}]}}, "rejoin: own has no effect"),
        ({"clock": {"crashes": [CRASH]}, "algorithm": "swift"}, "of swift, nodes do not evict"),
        ({"clock": {"crashes": [CRASH]}, "algorithm": "mcgd"}, "of mcgd, nodes do not evict"),
    ],
)
def test_what_is_ignored_is_said(settings: dict[str, Any], notice: str) -> None:
    with pytest.warns(Notice, match=notice):
        warn_unused_settings(load(EXPERIMENT | settings).experiment, simulated=True)
