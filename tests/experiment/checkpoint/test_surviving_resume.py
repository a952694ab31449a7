"""Whole runs on ranks as threads, one of which diverges: the others finish, and all resume from what they wrote."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from decentral.errors import ConfigError, DivergedError, Notice, PreemptedError
from decentral.experiment.checkpoint.policy import Signals
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.run_folder import read_metrics
from decentral.interface.peer import LossAndGradient
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointRequest
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.transport.groups.graph_group import GraphGroup, SkippedOperationError
from tests.experiment.checkpoint.runs import NODES, Place
from tests.support.event_log import EventLog

pytestmark = pytest.mark.timeout(90)

SURVIVING: dict[str, Any] = {"transport": {"survive": True}, "optimizer": {"lr": 0.1}, "diagnostics": []}


def diverge_at_node_0(_: object, node: int) -> Any:
    """Return a straggler that is not slow, but computes NaN in the seventh step of node 0."""
    steps = count()

    def spoil(gradient: GradientFunction) -> GradientFunction:
        def compute(x: torch.Tensor) -> Any:
            answer = gradient(x)
            is_due = (node, next(steps)) == (0, 6)
            return LossAndGradient(x.sum() * torch.nan, x * torch.nan) if is_due else answer

        return compute

    return SimpleNamespace(slow_gradient=spoil)


@pytest.mark.parametrize(
    "algorithm",
    [
        "gradient-tracking",
        {"name": "ad-psgd", "max_delay": 0},
        {"name": "swift", "max_delay": 1},
        "async-gradient-push",
        pytest.param({"name": "beer", "compression": "top-k", "consensus_step": 0.1}, marks=pytest.mark.long),
    ],
    ids=str,
)
@pytest.mark.long_except(every=2)
def test_the_others_finish_and_all_resume(algorithm: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, folder = Place(tmp_path, **SURVIVING, algorithm=algorithm, evaluate_every=5), tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setattr(PreparedRun, "build_straggler", diverge_at_node_0)
        with pytest.raises(DivergedError, match="node 0 diverged in round 6"):
            place.on_ranks("run")
    rows, everyone = read_metrics(folder / "metrics.jsonl"), [*range(NODES)]
    assert [row.round for row in rows] == [0, 5, 10, 14]
    assert [row.living_nodes for row in rows] == [everyone] * 2 + [everyone[1:]] * 2
    checkpoints = CheckpointStore(folder)
    assert [checkpoints.read_manifest(round).has_all_nodes for round in (5, 10, 14)] == [True, False, False]
    with pytest.warns(Notice, match="has a different set of nodes"):
        place.on_ranks("run", resume="", rounds=24)
    last = read_metrics(folder / "metrics.jsonl")[-1]
    assert (last.round, last.living_nodes) == (24, everyone)
    assert last.test_loss is not None
    assert last.test_loss < (rows[-1].test_loss or 0)


@pytest.mark.parametrize(
    "algorithm", [{"name": "streaming", "outer_momentum": "auto"}, "ad-psgd"], ids=["streaming", "ad-psgd"]
)
@pytest.mark.parametrize("numbers", [3, 6], ids=["while draining", "while gathering the progress"])
@pytest.mark.long
def test_a_skipped_measurement_is_made_up_for(
    algorithm: str, numbers: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event_log: EventLog
) -> None:
    find_result = GraphGroup._find_result

    def fail_once(group: GraphGroup, own: torch.Tensor, *more: Any) -> Any:
        if (group._node, group._key[0], own.nbytes) == (1, 1, 8 * NODES * numbers):
            raise SkippedOperationError("no answer")
        return find_result(group, own, *more)

    monkeypatch.setattr(GraphGroup, "_find_result", fail_once)
    folder = Place(tmp_path, **SURVIVING, algorithm=algorithm, evaluate_every=5).on_ranks("run")
    assert sum("skips a measurement" in line for line in event_log.messages) == 1
    rows = read_metrics(folder / "metrics.jsonl")
    assert [(row.round, row.living_nodes) for row in rows] == [(round, [*range(NODES)]) for round in (0, 5, 10, 14)]
    assert CheckpointStore(folder).list_rounds()[-1] == 14


@pytest.mark.long
def test_a_signal_ends_a_segment_at_all_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place(tmp_path, **SURVIVING, algorithm={"name": "ad-psgd", "max_delay": 0}, checkpoint={})
    asked = count()
    request = property(lambda _: CheckpointRequest(2 * (next(asked) > 12)), lambda *_: None)
    with monkeypatch.context() as patch:
        patch.setattr(Signals, "request", request)
        with pytest.raises(PreemptedError, match="is checkpointed"):
            place.on_ranks("run")
    (round,) = (checkpoints := CheckpointStore(tmp_path / "run")).list_rounds()
    assert checkpoints.read_manifest(round).has_all_nodes
    assert read_metrics(place.on_ranks("run", resume="") / "metrics.jsonl")[-1].round == 14


@pytest.mark.parametrize(("algorithm", "nodes"), [("exact-diffusion", 5), ("ad-psgd", 5), ("swift", 2)])
@pytest.mark.long_except("exact-diffusion-5", "swift-2")
def test_a_run_resumes_with_more_or_fewer_nodes(algorithm: str, nodes: int, tmp_path: Path) -> None:
    place = Place(
        tmp_path,
        algorithm=algorithm,
        optimizer={"lr": 0.1},
        clock={},
        topology="complete",
        diagnostics=[],
        rounds=8,  # more than follow, so that a new start would end worse
        evaluate_every=12,
        checkpoint={"every": 8},
    )
    before = read_metrics(place.simulate("run") / "metrics.jsonl")[-1]
    with pytest.warns(
        Notice, match="has a different set of nodes, so nodes resume with only their model and optimizer state"
    ):
        last = read_metrics(place.simulate("run", resume="", nodes=nodes, rounds=12) / "metrics.jsonl")[-1]
    assert (last.round, len(last.living_nodes)) == (12, nodes)
    assert last.test_loss is not None
    assert last.test_loss < (before.test_loss or 0)


@pytest.mark.parametrize(
    ("algorithm", "told"),
    [("mcgd", "which cannot change"), ({"name": "ecd", "compression": "none"}, "only with -s transport.survive=true")],
)
def test_a_method_that_would_lose_its_model_is_not_resized(algorithm: Any, told: str, tmp_path: Path) -> None:
    place = Place(tmp_path, algorithm=algorithm, optimizer={"lr": 0.1}, rounds=1, diagnostics=[])
    place.simulate("run")
    with pytest.raises(ConfigError, match=told):
        place.simulate("run", resume="", nodes=5, rounds=24)
