"""The key `sparsity` in runs: deployed models, checkpoints, and masked gossip."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import decentral
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import prepare_all, prepare_main_method
from decentral.experiment.tasks.scoring import score
from decentral.nn import add_low_rank
from decentral.runtime.transport.frames import HEADER_BYTES
from tests.experiment.checkpoint.runs import TREE, VARIATIONS, Place, assert_same, metrics, models
from tests.experiment.notices import TARGETS, ignore
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS
from tests.experiment.preparation.local_settings.sparse_runs import DPF, SECTIONS, assert_deployed, export, read_saved
from tests.support.combinations import for_each

WEIGHTS = np.r_[:512, 520:600]  # of the 610 parameters


@pytest.mark.parametrize("kind", SECTIONS)
@pytest.mark.long_except(every=2)
def test_deployed_models_are_evaluated_and_exported_and_dense_ones_resume(kind: str, tmp_path: Path) -> None:
    place = Place(tmp_path, sparsity=SECTIONS[kind], rounds=7, evaluate_every=5)
    run, task = place.simulate("whole"), prepare_main_method(place.experiment()).task
    module, rows = task.build_module(), metrics(run)
    for checkpoint, row in (("round-5", rows[1]), ("round-7", rows[-1]), (None, rows[-1])):
        for which, loss in (("average", row["test_loss"]), ("node=1", row["node_test_loss"][1])):
            module.load_state_dict(model := export(run, which, checkpoint))
            assert_deployed(model, kind)
            assert score(module, task.data).loss == pytest.approx(loss, rel=1e-6)
    assert read_saved(run, 7).all()
    shutil.copytree(run, tmp_path / "stopped")
    assert_same(run, place.simulate("stopped", resume="round-5"))


@pytest.mark.long
def test_python_returns_deployed_models(tmp_path: Path) -> None:
    result = decentral.simulate(TREE | {"sparsity": DPF}, out=tmp_path / "run")
    for which in ("average", "best", 2):
        assert_deployed(result.model(which).state_dict(), "dpf")


@pytest.mark.parametrize("topology", ["ring", "star"])
@pytest.mark.long_except("star")
def test_masked_gossip_follows_its_equations_and_keeps_the_mean(topology: str, tmp_path: Path) -> None:
    def mask_of(x: Any) -> Any:
        mask = np.ones_like(x)
        np.put_along_axis(mask, WEIGHTS[np.argsort(abs(x[:, WEIGHTS]))[:, :444]], 0, axis=1)
        return mask

    place = Place(tmp_path, **EIGHT_ROUNDS, nodes=4, topology=topology, dtype="float64", optimizer={"lr": 0.5})
    run = place.simulate(topology, sparsity=SECTIONS["mask"] | {"ramp": 0, "consensus_step": 0.4}, diagnostics=[])
    plain = prepare_main_method(place.experiment())
    objectives = [plain.task.build_objective(node) for node in range(4)]
    mixing = np.array([[plain.build_peer(i).row().weights.get(j, 0) for j in range(4)] for i in range(4)])
    x = np.tile(mean := plain.task.initial_vector().numpy(), (4, 1))
    for step in range(8):
        if step % 3 == 0:
            mask = mask_of(x)
        g = np.stack([each.gradient(torch.tensor(at))[1] for each, at in zip(objectives, mask * x, strict=True)])
        x, mean = x - 0.5 * g, mean - 0.5 * g.mean(0)
        x += 0.4 * (mixing - np.eye(4)) @ (mask_of(x) * x)
    assert (mask[0] != mask[1]).any()
    np.testing.assert_allclose(read_saved(run, 8), x, rtol=0, atol=1e-12)
    np.testing.assert_allclose(read_saved(run, 8).mean(0), mean, rtol=0, atol=1e-12)
    assert (read_saved(run, 8, "sparsity.mask.1.weight").reshape(4, -1) == mask[:, :512]).all()


@for_each(values=[("none", 4), ("bf16", 2)])
def test_the_meter_counts_the_kept_values_and_their_indices(values: tuple[str, int], tmp_path: Path) -> None:
    place = Place(tmp_path, sparsity=SECTIONS["mask"], rounds=1, algorithm={"name": "dsgd", "compression": values[0]})
    size = HEADER_BYTES + 166 * values[1] + 166 + 22  # an index has a byte and a bit
    run = place.simulate(values[0], checkpoint={}, diagnostics=[])
    assert metrics(run)[-1]["bytes_sent"] == [2 * (size + -size % 8)] * 3


def test_each_compared_method_has_its_own_and_baselines_send_all(tmp_path: Path) -> None:
    place = Place(tmp_path, rounds=2, checkpoint={}, diagnostics=[])
    experiment = place.experiment(sparsity=SECTIONS["mask"], compare=[{"sparsity": "none"}])
    runs = prepare_all(experiment, resolve_methods(experiment), 0)
    found = {type(run.algorithm).__name__: run.task.sparsity is not None for run in runs}
    assert found == {"MaskedDSGD": True, "DSGD": False, "AllReduceSGD": True, "DDP": True}
    assert_same(place.simulate("none", sparsity="none"), place.simulate("plain"))


def test_only_steps_of_the_core_update_its_running_statistics(tmp_path: Path) -> None:
    place = Place(tmp_path, sparsity=SECTIONS["core"], model="resumed_code:normed", rounds=7, evaluate_every=7)
    run = place.simulate("run", checkpoint={}, diagnostics=[])
    assert load_file(run / "models/node-0.safetensors")["2.num_batches_tracked"] == 7 // 3


@for_each(
    case=[
        ({"sparsity": "core", "model": "linear"}, "needs a hidden layer"),
        ({"sparsity": {"name": "core", "every": 1, "deployed": "full"}}, "2 or more"),
        ({"sparsity": {"name": "trp", "layers": 2}}, "the model has 1.weight, 3.weight"),
        ({"sparsity": {"name": "dpf", "exclude": "*"}}, "not excluded"),
        ({"sparsity": {"name": "dpf", "consensus_step": 0.5}}, "without gossip: mask"),
        ({"sparsity": {"name": "dpf", "gossip": "mask", "amount": 0.1}}, "prune more"),
        ({"sparsity": SECTIONS["mask"], "algorithm": "allreduce"}, "messages of its own"),
        ({"sparsity": "core", **VARIATIONS["consensus control"]}, "replaces that step"),
    ]
)
def test_what_cannot_work_is_refused(case: tuple[dict[str, Any], str], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=case[1]):
        prepare_main_method(Place(tmp_path).experiment(**case[0]))


CRASH = {"transport": {"survive": True}, "clock": {"crashes": [{"node": 1, "from_s": 0.02, "until_s": 0.06}]}}
SURROUNDINGS: dict[str, dict[str, Any]] = {
    "a crash": CRASH,
    "participation": {"participation": 0.67},
    "stored samples": {"data": "tests.data.datasets:load"},
    "a stream": {"data": "tests.data.datasets:stream", "partition": None},
    "bf16": {"precision": "bf16", "diagnostics": ["gradients", "edges", "sharpness"]},
    "models per node": {"model": [{"name": "mlp", "hidden": [width]} for width in (8, 12, 8)], "algorithm": "alone"},
}


@pytest.mark.long
@pytest.mark.parametrize("name", SURROUNDINGS)
@ignore(TARGETS)
def test_other_keys_work_with_it(name: str, tmp_path: Path) -> None:
    for kind in sorted(SECTIONS.keys() - ({"mask"} if name == "models per node" else set())):
        place = Place(tmp_path, **EIGHT_ROUNDS, **SURROUNDINGS[name], sparsity=SECTIONS[kind])
        if name == "a crash":  # the node must be back before the end
            place.changes |= {"rounds": 14, "evaluate_every": 14}
        whole = models(run := place.simulate(kind))
        assert_deployed(final := export(run, "node=1"), kind)
        torch.testing.assert_close(export(run, "node=1", f"round-{place.changes['rounds']}"), final, rtol=0, atol=0)
        if name != "a crash":  # nor does a dense run in rounds resume with the same bits after one
            assert models(place.simulate(kind, resume="round-5")) == whole


def build_with_factors() -> torch.nn.Module:
    layers = torch.nn.Flatten(), torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10)
    return add_low_rank(torch.nn.Sequential(*layers), rank=8)


def test_a_run_deploys_its_low_rank_core(tmp_path: Path) -> None:
    experiment = {
        "nodes": 2,
        "rounds": 80,
        "evaluate_every": 80,
        "data": "digits",
        "algorithm": "dsgd",
        "topology": "ring",
    }
    sections = {"model": build_with_factors, "optimizer": {"lr": 0.2}, "sparsity": {"name": "core", "low_rank": True}}
    run = decentral.simulate(experiment | sections | {"diagnostics": []}, out=tmp_path / "run")
    assert torch.linalg.matrix_rank(run.model("average").get_submodule("1").weight) == 8
    assert run.curves["accuracy"][-1] > 0.7
