"""Runs with liars: what is measured, resumed and exported, the user's own methods, and what is refused."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.experiment.api.settings import load
from decentral.experiment.benchmarks.byzantine import build_table
from decentral.experiment.exporting.export import load_run_models, select_model
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.experiment.checkpoint.runs import TREE, Place, assert_same, metrics, models
from tests.experiment.tasks.model_scores import scored
from tests.integrations.loop.ordinary_loops import in_ordinary_loops, same
from tests.support.combinations import for_each

TRIMMED = {"name": "robust", "of": "dsgd", "aggregation": "trimmed-mean"}
FLIP, NOISE = ({"name": name, "nodes": [0]} for name in ("label-flip", "noise"))


@dataclass(frozen=True, kw_only=True)
class Undeclared(Algorithm):
    by: str = "mix"

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if self.by == "hand":
            for (theirs,) in (await peer.exchange((state.x,))).values():
                state.x.lerp_(theirs, 0.1)
        elif self.by == "again":
            await peer.gradient(state.x, again=True)
        else:
            state.x.copy_(await getattr(peer, self.by)(state.x))
        return loss


@dataclass(frozen=True, kw_only=True)
class Own(Undeclared):
    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def needs_samples(self) -> bool:
        return self.by == "again"


def prepare(algorithm: Any, **changes: Any) -> PreparedRun:
    tree = TREE | {"nodes": 4, "rounds": 3, "topology": "complete", "optimizer": {"lr": 0.1}, "algorithm": algorithm}
    return prepare_main_method(load(tree | changes).experiment)


def train(ready: PreparedRun) -> list[Tensor]:
    return [flat_parameters(module) for module in simulate(ready, lambda _: None).values()]


@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "monna", "momentum": 0.5, "attack": FLIP},
        pytest.param({**TRIMMED, "of": "qg-dsgdm", "attack": NOISE}, marks=pytest.mark.long),
    ],
    ids=["monna", "robust"],
)
def test_resumed_runs_and_ranks_agree_and_leave_out_the_liar(algorithm: dict[str, Any], tmp_path: Path) -> None:
    """The liar is node 0, whose process must record the evaluations all the same."""
    place = Place(tmp_path, algorithm={**algorithm, "check_agreement": False}, optimizer={"lr": 0.1}, rounds=4)
    whole = place.simulate("whole")
    place.simulate("stopped", rounds=2)
    assert_same(whole, place.simulate("stopped", resume=""))
    place.on_ranks("ranks", wire="shared-memory", rounds=2)
    ranks = place.on_ranks("ranks", resume="", wire="shared-memory")
    assert_same(whole, ranks)
    assert len({*models(whole)}) > 1
    last, ready = metrics(whole)[-1], prepare_main_method(place.experiment())
    assert [each is None for each in last["node_accuracy"]] == [True, False, False]
    for source in (load_run_models(whole, None), load_run_models(ranks, None), load_run_models(ranks, "round-4")):
        average, one, two = (select_model(source, which)[0] for which in ("average", "node=1", "node=2"))
        mean = {name: (one[name] + two[name]) / 2 for name in average}
        torch.testing.assert_close(average, mean, rtol=0, atol=2e-7)  # its second pass may change the last bit
        assert scored(ready, average) == (last["accuracy"], last["test_loss"])


def test_virtual_time_changes_nothing() -> None:
    algorithm, rows = {**TRIMMED, "attack": FLIP}, list[Evaluation]()
    timed = simulate(prepare(algorithm, clock={"gradient_s": 0.1}), rows.append)
    assert same([*map(flat_parameters, timed.values())], train(prepare(algorithm)))
    assert rows[-1].living_nodes == [1, 2, 3]


@for_each(node=[0, 1])
def test_all_gradients_of_a_liar_and_no_others_have_flipped_labels(node: int) -> None:
    ready = prepare({**TRIMMED, "attack": FLIP})
    objective, x, found = ready.task.build_objective(node), ready.task.initial_vector(), []

    async def step(peer: Peer) -> Tensor:
        found.extend([await peer.gradient(x), await peer.gradient(x, again=True), await peer.full_gradient(x)])
        return found[0].loss

    LockstepDriver([objective.gradient]).advance({0: step(ready.algorithm.protect(ready.build_peer(node)))}, 0)
    for answer, batch in zip(found, [objective.get_last_batch()] * 2 + [objective.load_samples()], strict=True):
        labeled = batch if node else batch._replace(targets=9 - batch.targets)
        torch.testing.assert_close(answer, objective.differentiate(x, labeled, is_extra=True))


def test_a_method_of_the_user_gets_rule_and_attack() -> None:
    own, shipped = (train(prepare({**TRIMMED, "of": of, "attack": NOISE})) for of in (Own, "dsgd"))
    assert same(own, shipped)


@for_each(wrapper=[TRIMMED, {"name": "consensus-control", "target": 1, "relative": True}])
def test_a_wrapping_method_passes_on_a_repeated_gradient(wrapper: dict[str, Any]) -> None:
    """Consensus control must copy the peer of the trial that a user's method goes through."""
    assert prepare({**wrapper, "of": {"name": Own, "by": "again"}}).algorithm.needs_samples


@for_each(algorithm=[TRIMMED, {"name": "monna"}])
def test_a_wrapped_loop_is_the_simulator_and_takes_no_attack(algorithm: dict[str, Any]) -> None:
    ready = prepare(algorithm)
    assert same(in_ordinary_loops(ready, algorithm, 3, "shared-memory"), train(ready))
    with pytest.raises(ConfigError, match="found an attack"):
        in_ordinary_loops(ready, {**algorithm, "attack": NOISE}, 1, "shared-memory")


@for_each(
    case=[
        ({"of": "gradient-tracking"}, {}, "gradient-tracking needs linear mixing, but robust is not"),
        ({"of": {"name": "dsgd", "compression": "bf16"}}, {}, "adds up compressed messages"),
        ({"of": "slowmo"}, {}, "average: none"),
        ({"of": "swift"}, {}, "swift is asynchronous"),
        ({"of": "ddp"}, {}, "ddp is centralized"),
        ({"of": "monna"}, {}, "a rule of its own"),
        ({"of": Undeclared}, {}, "allows_robust_aggregation"),
        ({"of": {"name": Own, "by": "hand"}}, {}, "reads a neighbor's payload itself"),
        ({"of": {"name": Own, "by": "all_reduce"}}, {}, "awaits peer.all_reduce"),
        ({"of": "decentlam"}, {"optimizer": {"lr": 0.1, "momentum": 0.9}}, "takes the local step itself"),
        ({"of": "decentlam"}, {"topology": "directed_exponential"}, "needs one that is symmetric"),
        ({"aggregation": "krumm"}, {}, "did you mean 'krum'"),
        ({"aggregation": {"name": "clipping", "bucket_size": 2}}, {}, "aggregation.bucket_size: unknown key"),
        ({"attack": {"name": "ipm", "nodes": [1]}}, {}, "did you mean 'foe'"),
        ({"attack": "alie"}, {}, "nodes"),
        *(({"attack": {**NOISE, "nodes": nodes}}, {}, "from 0 to 3") for nodes in ([4], [1, 1], [0, 1, 2, 3])),
        ({"attack": FLIP}, {"data": "quadratics", "model": "linear", "partition": None}, "without classes"),
        ({"attack": NOISE}, {"diagnostics": ["edges"]}, "omit edges"),
        ({}, {"transport": {"survive": True}}, "remove `survive`"),
    ]
)
def test_what_does_not_go_together_is_refused(case: tuple[dict[str, Any], dict[str, Any], str]) -> None:
    options, changes, why = case
    with pytest.raises(ConfigError, match=why):
        prepare(TRIMMED | options, **changes)


def test_consensus_control_refuses_it() -> None:
    with pytest.raises(ConfigError, match="must not take weighted means"):
        prepare({"name": "consensus-control", "of": TRIMMED, "target": 1})


@pytest.mark.long
def test_in_the_table_only_the_mean_diverges_by_nan() -> None:
    _, _, *rows = build_table(load("byzantine", rounds=3, seeds=[0]).experiment, ["nan"])
    assert len(rows) == 3 * 8
    assert all(("diverged" in row) == ("| mean |" in row) for row in rows)
