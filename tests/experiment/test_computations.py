"""Every driver answers repeated and full gradients, and computations of a method's own; they change nothing else."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.experiment.prediction.plan import dry_run
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank, simulate
from decentral.experiment.tasks.traced_objective import TracedGradient
from decentral.experiment.tracing.recording import TraceSettings
from decentral.interface.local_problem import LocalProblem
from decentral.interface.peer import Computation, LossAndGradient, Peer
from decentral.runtime import stragglers
from decentral.runtime.timeline import Timeline
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.checkpoint.runs import NODES, Place

pytestmark = pytest.mark.filterwarnings("ignore:.*BatchNorm")

COMPUTATIONS = 4  # in place of each gradient


def build_model(dropout: float) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 6), nn.BatchNorm1d(6), nn.Dropout(dropout), nn.Linear(6, 10))


@dataclass(frozen=True)
class CountSamples(Computation[int]):
    def compute(self, problem: LocalProblem) -> int:
        return len(problem.load_samples().inputs)

    def imitate(self, gradient: LossAndGradient) -> int:
        return 1


def prepare(folder: Path, dropout: float = 0.0, **sections: Any) -> PreparedRun:
    model = {"name": f"{__name__}:build_model", "dropout": dropout}
    place = Place(folder, model=model, rounds=4, optimizer={"lr": 0.1}, diagnostics=[])
    return prepare_main_method(place.experiment(**sections))


def add_computations(monkeypatch: pytest.MonkeyPatch, ready: PreparedRun) -> list[bool]:
    """Let all methods step by a repeated gradient, after other work; the list gets whether the answers were right."""
    plain, verdicts = Peer.gradient, []

    async def gradient(peer: Peer, at: Tensor) -> LossAndGradient:
        first = await plain(peer, at)
        await peer.full_gradient(2 * at)
        samples = await CountSamples(at)
        again = await plain(peer, at, again=True)
        if not at.is_meta:
            is_same = all(map(torch.equal, first, again))
            verdicts.append(is_same and samples == len(ready.training_task.shards[peer.node]))
        return again

    monkeypatch.setattr(Peer, "gradient", gradient)
    return verdicts


CRASH = {"crashes": [{"node": 1, "from_s": 1.0625, "until_s": 2.5}]}
SIMULATED: dict[str, dict[str, Any]] = {
    "lockstep": {},
    "exchanges": {"clock": {"stragglers": [{"node": 1, "slowdown": 2}]}},
    "messages": {"clock": {}, "algorithm": "mcgd"},
    "asynchronous": {"clock": {}, "algorithm": "swift"},
    "surviving": {"clock": CRASH, "transport": {"survive": True}},
}


@pytest.mark.parametrize("sections", SIMULATED.values(), ids=SIMULATED)
def test_simulators_answer_them(sections: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In virtual time, each takes as long as a gradient."""
    found = []
    for gradient_s in (1.0, 1 / COMPUTATIONS):
        clock = {"clock": sections["clock"] | {"gradient_s": gradient_s}} if sections else {}
        ready, rows = prepare(tmp_path, 0.5, **sections | clock), list[Evaluation]()
        verdicts = add_computations(monkeypatch, ready) if found else []
        models = {node: module.state_dict() for node, module in simulate(ready, rows.append).items()}
        found.append((models, round(rows[-1].seconds, 9) if clock else 0))
    assert {*verdicts} == {True}
    torch.testing.assert_close(*found, rtol=0, atol=0)


ON_RANKS: dict[str, dict[str, Any]] = {
    "rounds": {},
    "surviving": {"transport": {"survive": True}},
    "asynchronous": {"algorithm": "swift"},
}


@pytest.mark.parametrize("sections", ON_RANKS.values(), ids=ON_RANKS)
def test_traced_and_slowed_ranks_answer_them(
    sections: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without dropout: ranks that are threads draw from one generator."""
    ready, sleeps = prepare(tmp_path, rounds=2, stragglers=[{"node": 1, "slowdown": 2}], **sections), list[float]()
    expected = {} if ready.is_asynchronous else simulate(ready, lambda _: None)
    verdicts, tracing = add_computations(monkeypatch, ready), TraceSettings(tmp_path)
    monkeypatch.setattr(stragglers, "sleep", sleeps.append)
    found = on_ranks(
        NODES,
        lambda world: run_rank(world, ready, 1, 7, lambda _: None, tracing=tracing),
        wire="shared-memory",
        survive=ready.survives,
    )
    assert verdicts == [True] * NODES * 2
    assert len(sleeps) == COMPUTATIONS * 2
    for node, module in expected.items():
        torch.testing.assert_close(found[node][node].state_dict(), module.state_dict(), rtol=0, atol=0)


def test_the_spans_of_a_computation_without_a_loss_are_in_order(tmp_path: Path) -> None:
    task, timeline = prepare(tmp_path).task, Timeline(0)
    objective = task.build_objective(0)
    traced = TracedGradient(objective, timeline, objective.gradient)
    traced(task.initial_vector())
    CountSamples(task.initial_vector()).ask(traced)
    assert [span.category for span in timeline.spans()] == ["forward", "backward"] * 2
    ends = [end for span in timeline.spans() for end in (span.began_ns, span.ended_ns)]
    assert ends == sorted(ends)


def test_a_dry_run_counts_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ready = prepare(tmp_path)
    add_computations(monkeypatch, ready)
    assert [round.gradients for round in dry_run(ready, 0)[0].rounds] == [COMPUTATIONS] * 4


def test_relative_consensus_control_passes_a_repeated_gradient_on(tmp_path: Path) -> None:
    """The length of a step is that of the gradient at the node's own model."""
    control, found = {"name": "consensus-control", "target": 0.01, "relative": True}, list[Evaluation]()
    for of in ({"name": "gt-hsgd", "beta": 1, "order": "mixed"}, "gradient-tracking"):
        simulate(prepare(tmp_path, algorithm=control | {"of": of}, topology="path"), found.append)
    assert found[1].control.extra_steps > 0
    assert (found[1].control, found[1].node_test_loss) == (found[3].control, found[3].node_test_loss)
