"""The key `regularizers` in runs."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import prepare_all, prepare_main_method
from tests.experiment.checkpoint.runs import Place, assert_same, models
from tests.experiment.preparation.local_settings.methods import FOUR_ROUNDS
from tests.experiment.preparation.local_settings.regularizer_sections import REGULARIZERS
from tests.support.combinations import for_each


@pytest.mark.parametrize("regularizer", REGULARIZERS, ids=str)
@pytest.mark.long_except(every=3)
def test_a_regularized_run_differs_and_resumes(regularizer: Any, tmp_path: Path) -> None:
    place = Place(tmp_path, **FOUR_ROUNDS, regularizers=regularizer)
    whole = place.simulate("whole")
    place.simulate("stopped", rounds=2)
    assert_same(whole, place.simulate("stopped", resume=""))
    assert models(whole) != models(place.simulate("plain", regularizers="none", checkpoint={}, diagnostics=[]))
    assert len(json.loads((whole / "config.json").read_text())["regularizers"]) == 1
    with pytest.raises(ConfigError, match="cannot change"):
        place.simulate("stopped", resume="round-2", regularizers=None)


@pytest.mark.long
def test_the_spectral_penalty_keeps_the_largest_singular_value(tmp_path: Path) -> None:
    place = Place(tmp_path, rounds=60, evaluate_every=60, checkpoint={})
    start = torch.linalg.matrix_norm(prepare_main_method(place.experiment()).task.initial_model[1].weight, 2)
    plain, held = (
        torch.linalg.matrix_norm(load_file(run / "models/node-0.safetensors")["1.weight"], 2)
        for run in (place.simulate("plain"), place.simulate("held", regularizers=REGULARIZERS[1]))
    )
    assert abs(held - start) < 0.25 * (plain - start)


def test_each_compared_method_has_its_own(tmp_path: Path) -> None:
    compare = [{"regularizers": "none"}, {"algorithm": "d2"}]
    experiment = Place(tmp_path).experiment(regularizers="spectral", compare=compare, baselines=[])
    runs = prepare_all(experiment, resolve_methods(experiment), 0)
    assert {run.label: run.task.build_objective(0).penalty is not None for run in runs} == {
        "dsgd ring regularizers=spectral": True,
        "dsgd ring regularizers=none": False,
        "d2 ring regularizers=spectral": True,
    }


@for_each(
    case=[
        ({"model": "linear"}, "no hidden layer"),
        ({"batch_size": 1}, "at least 2 samples"),
        ({"algorithm": {"name": "dp-sgd", "epsilon": 3}}, "clipped per-sample gradients"),
        ({"regularizers": {"name": "ghost-noise", "after": 7}}, "layer '7'"),
        ({"regularizers": {"name": "ghost-noise", "shift": False, "scale": False}}, "leaves no noise"),
        ({"regularizers": "spectrall"}, "did you mean 'spectral'"),
    ]
)
def test_what_would_have_no_effect_is_refused(case: tuple[dict[str, Any], str], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=case[1]):
        prepare_main_method(Place(tmp_path, regularizers="ghost-noise").experiment(**case[0]))
