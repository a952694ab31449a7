"""`weight_matching` in experiments: evaluations, exports, and rounds that mix."""

import shutil
from collections.abc import Mapping
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor

from decentral.cli.export import export
from decentral.errors import ConfigError
from decentral.experiment.api.results import RunResult
from decentral.experiment.exporting.matched_export import load_model
from decentral.experiment.preparation.local_settings.weight_matching import build_matching
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.scoring.evaluation import Evaluator
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.scoring import score
from decentral.interface.peer import LossAndGradient
from decentral.runtime.drivers.driver import Simulator
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.experiment.checkpoint.runs import Place, assert_same, metrics, models
from tests.experiment.notices import LAST_STEPS, TARGETS, ignore
from tests.experiment.preparation.local_settings.matching_sections import DRIFTING, MIXING
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS
from tests.support.combinations import for_each


def align(x: Any, reference: Any) -> Any:
    """Return the indices that bring a flat 64-3-10 network closest to another, by trying all orders."""
    w1, b1, w2, b2 = np.split(np.arange(235), [192, 195, 225])
    orders = [[*p] for p in permutations(range(3))]
    indices = [np.r_[w1.reshape(3, 64)[p].ravel(), b1[p], w2.reshape(10, 3)[:, p].ravel(), b2] for p in orders]
    return min(indices, key=lambda index: ((x[index] - reference) ** 2).sum())


@for_each(algorithm=MIXING)
def test_a_round_follows_its_equation(tmp_path: Path, algorithm: dict[str, Any]) -> None:
    place = Place(tmp_path, nodes=4, model={"name": "mlp", "hidden": [3]}, dtype="float64", algorithm=algorithm)
    ready = prepare_main_method(place.experiment(weight_matching="mixing"))
    assert ready.algorithm is not None
    x, g = np.random.default_rng(0).normal(size=(2, 4, 235))
    peers = [replace(ready.build_peer(i), round=3) for i in range(4)]
    states = [ready.algorithm.init(torch.tensor(x[i]), peers[i]) for i in range(4)]
    gradients: Any = [lambda _, own=own: LossAndGradient(torch.zeros(()), torch.tensor(own)) for own in g]
    LockstepDriver(gradients).advance({i: ready.algorithm.step(states[i], peers[i]) for i in range(4)}, 3)

    def gossip(z: Any) -> Any:
        return np.array([sum(z[j][align(z[j], z[i])] for j in (i - 1, i, (i + 1) % 4)) / 3 for i in range(4)])

    y = x - 0.1 * g
    expected = gossip(y) if algorithm.get("order") == "adapt-then-combine" else gossip(x) - 0.1 * g
    if algorithm["name"] == "fedavg":
        mean = np.average([own[align(own, y[0])] for own in y], 0, [len(shard) for shard in ready.task.shards])
        expected = np.array([mean[np.argsort(align(own, y[0]))] for own in y])
    assert any((align(own, y[0]) != np.arange(235)).any() for own in y)
    np.testing.assert_allclose([state.x.numpy() for state in states], expected, atol=1e-12)


class LosingFirst(LockstepDriver):
    """Node 0 fails in the first mean, in which it was to give the others its model."""

    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        self.measure_without([0])
        return Simulator.mean(self, vectors, weights)


@pytest.mark.parametrize("driver", [LockstepDriver, LosingFirst])
@pytest.mark.parametrize("has_shares", [False, True])
@pytest.mark.diagonal
def test_permuted_copies_are_evaluated_as_the_original(tmp_path: Path, driver: Any, has_shares: bool) -> None:
    rows: list[Evaluation] = []
    for name in ("evaluation", "none"):
        task = prepare_main_method(Place(tmp_path, **DRIFTING).experiment(weight_matching=name)).task
        matching, modules = build_matching(task), {node: task.build_module() for node in range(3)}
        modules[0](10 * task.data.test_inputs[:32])
        for node in (1, 2):
            rolled = {units: torch.arange(units.count).roll(node) for units in matching.layers}
            modules[node].load_state_dict(matching.permute(modules[0], rolled))
        vectors = {node: flat_parameters(module) for node, module in modules.items()}
        shares = {node: (node * vectors[2 - node], float(node)) for node in vectors} if has_shares else None
        Evaluator(task, driver([None] * 3), modules, rows.append)(0, 0.0, vectors, {}, shares)
    (matched, plain), original = rows, score(modules[0], task.data).loss
    assert matched.test_loss == pytest.approx(original) != plain.test_loss
    assert matched.consensus_distance == pytest.approx(0, abs=1e-5)
    assert (matched.moved_units, plain.moved_units) == (1, None)
    assert matched.node_test_loss == plain.node_test_loss


def test_exports_are_the_model_that_a_matched_evaluation_scores(tmp_path: Path) -> None:
    place = Place(
        tmp_path, **DRIFTING | {"algorithm": {"name": "dsgd", "every": 99}}, rounds=5, evaluate_every=5, diagnostics=[]
    )
    plain, matched = place.simulate("plain"), place.simulate("matched", weight_matching="evaluation")
    assert models(plain) == models(matched)
    module, last, file = RunResult(matched).model(), metrics(matched)[-1], tmp_path / "model.safetensors"
    data = prepare_main_method(place.experiment()).task.data
    assert score(module, data).loss == pytest.approx(last["test_loss"]) != metrics(plain)[-1]["test_loss"]
    for run in (plain, matched):
        for checkpoint in (None, "round-5"):
            export(run, output=file, force=True, from_=checkpoint, weight_matching=run == plain)
            torch.testing.assert_close(load_file(file), module.state_dict(), rtol=0, atol=0)
            metadata = safe_open(file, "pt").metadata()
            assert metadata["weight_matching"] == "true"
            assert float(metadata["moved_units"]) == pytest.approx(last["moved_units"], abs=1e-6)
    torch.testing.assert_close(RunResult(plain).model(weight_matching=True).state_dict(), module.state_dict())
    assert "weight_matching" not in load_model(plain, None, "average")[1]


def test_folders_of_the_first_release_are_matched() -> None:
    released = Path(__file__).parents[3] / "released" / "3aac47a"
    for checkpoint in (None, "round-20"):
        model, metadata = load_model(released / "run-dsgd", checkpoint, "average", weight_matching=True)
        assert metadata["moved_units"] == "0"
        torch.testing.assert_close(model, load_model(released / "run-dsgd", checkpoint, "average")[0])
    with pytest.raises(ConfigError, match="its tokens"):
        load_model(released / "run-sa-srrw", None, "average", weight_matching=True)
    with pytest.raises(ConfigError, match="only to the averaged model"):
        load_model(released / "run-dsgd", None, "best", weight_matching=True)


CRASH = {"gradient_s": 1, "crashes": [{"node": 0, "from_s": 2, "until_s": 6}]}
SETTINGS: dict[str, dict[str, Any]] = {
    "fedavg": {"algorithm": MIXING[-1]},
    "participation": {"participation": 0.7},
}


@pytest.mark.parametrize("name", ["dsgd", *(pytest.param(name, marks=pytest.mark.long) for name in SETTINGS)])
def test_mixing_resumes_with_the_same_bits(tmp_path: Path, name: str) -> None:
    place = Place(tmp_path, **DRIFTING | SETTINGS.get(name, {}), **EIGHT_ROUNDS, weight_matching="mixing")
    whole = place.simulate("whole")
    shutil.copytree(whole, tmp_path / "stopped")
    assert_same(whole, place.simulate("stopped", resume="round-5"))
    assert models(whole) != models(place.simulate("plain", weight_matching="none", checkpoint={}, diagnostics=[]))


def test_nodes_match_to_the_next_one_while_the_first_is_down(tmp_path: Path) -> None:
    place = Place(tmp_path, **DRIFTING, transport={"survive": True}, clock=CRASH, weight_matching="mixing")
    rows = RunResult(place.simulate("crashed", rounds=12, checkpoint={}, diagnostics=[])).evaluations
    assert (rows[1].living_nodes, rows[-1].living_nodes) == ([1, 2], [0, 1, 2])
    assert all(row.moved_units and row.test_loss for row in rows[1:])


@ignore(LAST_STEPS)
def test_what_cannot_be_matched_is_refused(tmp_path: Path) -> None:
    cases: dict[str, dict[str, Any]] = {
        "no units": {"model": "linear"},
        "separate models": {"algorithm": "alone"},
        "add up their tokens": {"algorithm": "mcgd", "optimizer": {"lr": 0.1}},
        "with compression": {"algorithm": {"name": "fedavg", "compression": "bf16"}},
        "with participation": {"algorithm": "fedavg", "participation": 0.7},
        "only plain dsgd and fedavg": {"algorithm": "gradient-tracking"},
    }
    for text, changes in cases.items():
        with pytest.raises(ConfigError, match=text) as caught:
            prepare_main_method(Place(tmp_path, **changes).experiment(weight_matching="mixing"))
        assert caught.value.at == ("weight_matching",)


@pytest.mark.long
@for_each(data=("stored", "stream"))
@ignore(TARGETS)
def test_data_that_is_not_in_memory(tmp_path: Path, data: str) -> None:
    (tmp_path / "matched_data.py").write_text(DATA)
    place = Place(tmp_path, data=f"matched_data:{data}", partition=None, test_may_have=["training-samples"])
    run = place.simulate(data, weight_matching="mixing")
    assert metrics(run)[-1]["moved_units"] == 0


DATA = """
import torch
from torch.utils.data import Dataset, IterableDataset

class Stored(Dataset):
    classes = ["a", "b", "c"]
    def __len__(self): return 60
    def __getitem__(self, i): return torch.arange(5.0).mul(i).sin(), i % 3

class Stream(IterableDataset):
    classes = Stored.classes
    def __iter__(self): return (Stored()[i] for i in range(60))

def stored(): return Stored(), Stored()
def stream(): return Stream(), Stream()
"""


@pytest.mark.long
def test_ranks_that_survive_equal_the_simulator(tmp_path: Path) -> None:
    place = Place(tmp_path, **DRIFTING, weight_matching="mixing", transport={"survive": True})
    assert models(place.on_ranks("ranks")) == models(place.simulate("simulated"))
