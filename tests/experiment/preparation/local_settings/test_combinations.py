"""Several parts of local training in one run."""

from copy import deepcopy
from pathlib import Path

import pytest
import torch
from torch import nn

from decentral.errors import ConfigError
from decentral.experiment.api.results import RunResult
from decentral.experiment.exporting.matched_export import load_model
from decentral.experiment.prediction.pilot import run_pilot
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.run_folder import method_folder_name
from decentral.patches.module_hooks import ModuleHooks
from tests.experiment.checkpoint.runs import Place, assert_same, metrics, models
from tests.experiment.notices import LONG_CURRICULUM, SCALED_RATE, ignore
from tests.experiment.preparation.local_settings.cases import REGULARIZERS, SECTIONS, build_place
from tests.experiment.preparation.local_settings.sparse_runs import assert_deployed


@pytest.mark.long
@ignore(LONG_CURRICULUM, SCALED_RATE)
def test_all_parts_act_at_once_and_resume(tmp_path: Path) -> None:
    place = build_place(tmp_path, "together-matched")
    place.changes |= {"regularizers": REGULARIZERS}
    whole = place.simulate("whole")
    place.simulate("stopped", rounds=5)
    assert_same(whole, place.simulate("stopped", resume=""))
    assert min(metrics(whole)[-1]["batch_sizes"]) > 4
    for checkpoint in (None, "round-5"):
        assert_deployed(load_model(whole, checkpoint, "average")[0], "dpf")
    for key in ("order", "regularizers"):
        assert models(whole) != models(place.simulate(key, **{key: None}))


def test_sparsity_that_cannot_be_matched_is_refused(tmp_path: Path) -> None:
    place = Place(tmp_path, rounds=1, checkpoint={}, diagnostics=[])
    for kind in ("core", "mask"):
        with pytest.raises(ConfigError, match=f": {kind}"):
            place.simulate(kind, sparsity=SECTIONS[kind], weight_matching="mixing")
    with pytest.raises(ConfigError, match="train with weight_matching"):
        load_model(place.simulate("dpf", sparsity="dpf"), None, "average", weight_matching=True)


def test_a_pilot_measures_the_core_alone(tmp_path: Path) -> None:
    norms = run_pilot(prepare_main_method(Place(tmp_path).experiment(sparsity="core", rounds=4)), "l2", lambda *_: None)
    assert norms[0] == norms[1] != norms[2] == pytest.approx((norms[1] + norms[3]) / 2)


def build_tied() -> nn.Module:
    shared = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh())
    shared.register_buffer("cache", torch.ones(2), persistent=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), shared, shared, nn.Linear(8, 10))


@pytest.mark.parametrize("changes", [{}, {"sparsity": "dpf", "weight_matching": "evaluation"}], ids=str)
@pytest.mark.long_except("{'sparsity': 'dpf', 'weight_matching': 'evaluation'}")
def test_a_checkpoint_exports_the_names_of_the_state_dict(changes: dict[str, str], tmp_path: Path) -> None:
    run = Place(tmp_path, model=f"{__name__}:build_tied", rounds=2, diagnostics=[], **changes).simulate("run")
    for which in ("average", "node=1"):
        build_tied().load_state_dict(model := load_model(run, "round-2", which)[0])
        torch.testing.assert_close(model, load_model(run, None, which)[0])


def test_penalties_see_the_dense_weights(tmp_path: Path) -> None:
    """At the start these are at the penalties' minimum, and the pruned ones are not."""
    place = Place(tmp_path, rounds=1, sparsity="dpf", checkpoint={}, diagnostics=[])
    penalties = [{"name": name, "strength": 1} for name in ("spectral", "wasserstein")]
    runs = place.simulate("plain"), place.simulate("penalized", regularizers=penalties)
    torch.testing.assert_close(*(load_model(run, None, "average")[0] for run in runs))


def test_a_result_opens_without_the_file_of_its_schedule(tmp_path: Path) -> None:
    result = RunResult(build_place(tmp_path, "schedule").simulate("run", rounds=2, diagnostics=[]))
    (tmp_path / "rates.txt").unlink()
    assert result.graph is not None
    torch.testing.assert_close(result.model().state_dict(), load_model(result.folder, None, "average")[0])


def test_a_label_of_many_settings_can_name_a_folder(tmp_path: Path) -> None:
    (tmp_path / method_folder_name(1, "dsgd" + " key=value" * 40)).mkdir()


def test_a_compiled_model_can_be_copied_with_the_hook_of_wrap() -> None:
    """Weight matching works on a copy."""
    model = torch.compile(nn.Linear(2, 2), backend="eager")
    assert isinstance(model, nn.Module)
    ModuleHooks(model, lambda: None, lambda: None, lambda _: None)
    assert not deepcopy(model)._forward_pre_hooks
