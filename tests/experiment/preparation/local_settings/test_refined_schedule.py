"""Pilots, `explain --refine`, and runs whose learning rate comes from a file."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.cli.explain import explain
from decentral.errors import ConfigError
from decentral.experiment.prediction.pilot import choose_norm, run_pilot
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.preparation.same_inputs import compute_fingerprints
from decentral.optim.schedules import Norm, Schedule, refine_schedule
from tests.experiment.checkpoint.runs import NODES, Place, assert_same, models
from tests.experiment.preparation.local_settings.data_orders import PACED
from tests.experiment.preparation.local_settings.methods import FOUR_ROUNDS
from tests.support.combinations import for_each

pytestmark = pytest.mark.filterwarnings("ignore:the refined learning rate peaks")


@for_each(norm=["l1", "l2"])
def test_a_pilot_records_the_norms_of_the_run_and_not_of_teachers(norm: Norm, tmp_path: Path) -> None:
    """On a ring of three, D-SGD is SGD with the mean gradient."""
    order = PACED | {"batches": 4, "teacher_steps": 1}
    prepared = prepare_main_method(Place(tmp_path, **FOUR_ROUNDS).experiment(optimizer={"lr": 0.1}, order=order))
    x, expected = prepared.task.initial_vector(), []
    objectives = [prepared.task.build_objective(node) for node in range(NODES)]
    for _ in range(4):
        G = torch.stack([objective.gradient(x).gradient for objective in objectives])
        expected.append(float(G.abs().sum(1).mean() if norm == "l1" else G.square().sum(1).mean().sqrt()))
        x -= 0.1 * G.mean(0)
    assert run_pilot(prepared, norm, lambda *_: None) == pytest.approx(expected, rel=1e-4)


@for_each(
    case=[
        ({}, "l2"),
        ({"optimizer": {"name": "torch.optim.AdamW", "lr": 0.01}}, "l1"),
        ({"algorithm": "qg-dadam"}, "l1"),
        ({"algorithm": {"name": "mcgd", "step_by": "adam"}}, "l1"),
    ]
)
def test_the_norm_suits_the_steps(case: tuple[dict[str, Any], str], tmp_path: Path) -> None:
    assert choose_norm(prepare_main_method(Place(tmp_path, optimizer={"lr": 0.01}).experiment(**case[0]))) == case[1]


def test_explain_writes_what_a_run_takes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, optimizer = Place(tmp_path, rounds=6), {"schedule": "rates.txt"}
    place.experiment(compare=[{"optimizer": optimizer}])
    explain(tmp_path / "experiment.yaml", refine=True, out=tmp_path / "rates.txt", smoothing=0.3, json=True)
    document = json.loads(capsys.readouterr().out)["refinement"]
    assert document["factors"] == [*refine_schedule(document["gradient_norms"], "l2", 0.3).factors]
    factor = prepare_main_method(place.experiment(optimizer=optimizer)).optimizer_factory.lr_factor
    assert factor is not None
    assert [*map(factor, range(6))] == document["factors"]
    explain(tmp_path / "experiment.yaml", refine=True, out=tmp_path / "again.txt")
    assert f"optimizer.schedule={tmp_path / 'again.txt'}" in capsys.readouterr().out


def test_refusals(tmp_path: Path) -> None:
    Place(tmp_path).experiment()
    cases: dict[str, dict[str, Any]] = {
        "without --refine": {"refine": False},
        "exists": {"out": tmp_path / "experiment.yaml"},
        "no folder": {"out": tmp_path / "no" / "rates.txt"},
        "at least 2": {"set_": ["rounds=1"]},
        "found no file": {"set_": ["optimizer.schedule=rates.txt"]},
        "in line 1": {"set_": ["optimizer.schedule=experiment.yaml"]},
        "algorithm=allreduce": {"set_": ["algorithm=ddp"]},
        "exact gradients": {"set_": ["algorithm={name: dp-sgd, noise: 1}"]},
        "counts steps": {"set_": ["algorithm=swift", "duration_s=1"]},
    }
    for told, options in cases.items():
        with pytest.raises(ConfigError, match=told):
            explain(tmp_path / "experiment.yaml", **{"refine": True, "out": tmp_path / "rates.txt", **options})
    assert not (tmp_path / "rates.txt").exists()


def test_a_file_is_stretched_and_warmed_up(tmp_path: Path) -> None:
    (tmp_path / "rates.txt").write_text("1\n0\n")
    place = Place(tmp_path, rounds=6, evaluate_every=6, checkpoint={}, diagnostics=[])
    read = place.simulate("read", optimizer={"schedule": {"name": "rates.txt", "rounds": 5, "warmup": 2}})
    assert_same(read, place.simulate("linear", optimizer={"schedule": {"name": "linear", "rounds": 4, "warmup": 2}}))


def test_a_run_resumes_only_with_the_same_factors(tmp_path: Path) -> None:
    place, path = Place(tmp_path, **FOUR_ROUNDS, optimizer={"schedule": "rates.txt"}), tmp_path / "rates.txt"
    place.changes |= {"diagnostics": []}
    Schedule((0.5, 1, 0)).save(path)
    whole, before = models(place.simulate("run")), compute_fingerprints(prepare_main_method(place.experiment()))
    Schedule((0.5, 1, 0)).save(path, "a new comment")
    assert models(place.simulate("run", resume="round-2")) == whole
    with pytest.raises(ConfigError, match=r"optimizer\.schedule\.rounds"):
        place.simulate("run", resume="", rounds=20)
    Schedule((0.5, 1, 0.1)).save(path)
    with pytest.raises(ConfigError, match="have changed since the checkpoint"):
        place.simulate("run", resume="")
    assert compute_fingerprints(prepare_main_method(place.experiment())) != before
