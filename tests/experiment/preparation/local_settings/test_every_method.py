"""Every method with sparsity, a refined schedule, a regularizer, a curriculum, and weight matching."""

from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.config.registry import class_of
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.exporting.matched_export import load_model
from decentral.experiment.prediction.pilot import run_pilot
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.optim.schedules import refine_schedule
from tests.experiment.checkpoint.runs import Place, metrics, models
from tests.experiment.notices import OF_SOME_METHODS, ignore
from tests.experiment.preparation.local_settings.data_orders import PACED
from tests.experiment.preparation.local_settings.methods import (
    EIGHT_ROUNDS,
    PRIVATE,
    SIMULATED,
    choose_settings,
    take_in_turn,
)
from tests.experiment.preparation.local_settings.regularizer_sections import REGULARIZERS
from tests.experiment.preparation.local_settings.sparse_runs import SECTIONS, assert_deployed, export, read_saved

pytestmark = [
    pytest.mark.long,
    ignore(*OF_SOME_METHODS),
    pytest.mark.filterwarnings("ignore:the refined learning rate peaks"),
]

OPTIONS = {"curriculum": {"sample_order": "all", "client_order": "easy-first", "client_rounds": 4}}
LAST_CHECKPOINT = {"checkpoint": {"every": 8}}


def build_place(folder: Path, name: str) -> Place:
    return Place(folder, **choose_settings(name, **OPTIONS.get(name, {})) | EIGHT_ROUNDS)


def choose_sparsity(name: str, place: Place) -> str:
    """Return a method's kind of sparsity, after asserting that it refuses those that it cannot have."""
    kinds = ["dpf", "core", "trp"]
    if not class_of(name).replaces_optimizer:
        return take_in_turn(name, kinds)[0]
    for refused in kinds[1:]:
        with pytest.raises(ConfigError, match="replaces that step"):
            prepare_main_method(place.experiment(sparsity=SECTIONS[refused]))
    return kinds[0]


def assert_matching_changes_nothing(place: Place, plain: Path) -> None:
    matched = place.simulate("matched", weight_matching="evaluation", checkpoint={})
    assert models(plain) == models(matched)
    assert [row | {"moved_units": 0.0} for row in metrics(plain)] == metrics(matched)
    torch.testing.assert_close(*(load_model(run, None, "average")[0] for run in (plain, matched)))


def list_further_parts(name: str, place: Place) -> dict[str, Any]:
    """Return keys of an experiment, after writing the schedule of the method's pilot, whose last rate is 0."""
    norms = [1.0, 1.0] if name in PRIVATE else run_pilot(prepare_main_method(place.experiment()), "l2", lambda *_: None)
    refine_schedule(norms).save(place.folder / "rates.txt")
    parts: dict[str, Any] = {"optimizer": {"lr": 0.05, "schedule": "rates.txt"}}
    if name not in PRIVATE:  # which refuse both
        parts |= {
            "regularizers": take_in_turn(name, REGULARIZERS[:2])[0],
            "order": PACED | {"batches": 7, "teacher_steps": 1},
        }
    return parts


@pytest.mark.parametrize("name", SIMULATED)
def test_each_part_changes_the_models_and_all_resume_together(name: str, tmp_path: Path) -> None:
    """Parts are added one by one, so that each run is what the next one must differ from."""
    place = build_place(tmp_path, name)
    plain = place.simulate("plain", **LAST_CHECKPOINT)
    if name not in ("alone", "trust-distillation") and not class_of(name).model_walks:
        assert_matching_changes_nothing(place, plain)

    kind, parts = choose_sparsity(name, place), list_further_parts(name, place)
    place.changes["sparsity"] = SECTIONS[kind]
    run = place.simulate("sparsity", **LAST_CHECKPOINT)
    last = CheckpointStore(run).select_round(None)
    assert (read_saved(run, last) != read_saved(plain, last)).any()
    for which in ["node=0", "node=2", *["average"] * metrics(run)[-1]["has_averaged_model"]]:
        assert_deployed(export(run, which), kind)

    for key, section in parts.items():
        place.changes[key] = section
        before, is_last = run, key == [*parts][-1]
        run = place.simulate(key) if is_last else place.simulate(key, checkpoint={})
        assert models(run) != models(before), key
        assert metrics(run)[-1]["test_loss"] < 3, key
    whole = models(run), metrics(run)
    place.simulate(run.name, resume="round-5")
    assert (models(run), metrics(run)) == whole


def test_an_attacked_run_trains_as_without_matched_evaluations(tmp_path: Path) -> None:
    settings = choose_settings("robust", aggregation="mean", attack={"name": "dissensus", "nodes": [0]})
    place = Place(tmp_path, **settings | EIGHT_ROUNDS)
    assert_matching_changes_nothing(place, place.simulate("plain"))


MAY_MATCH = ("dsgd", "fedavg", "allreduce", "tree-allreduce")
"""The last two average gradients at equal models, which leaves nothing to match."""


@pytest.mark.parametrize("name", [name for name in SIMULATED if name not in MAY_MATCH])
def test_other_methods_refuse_to_match_while_they_mix(name: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="set weight_matching: "):
        prepare_main_method(build_place(tmp_path, name).experiment(weight_matching="mixing"))
