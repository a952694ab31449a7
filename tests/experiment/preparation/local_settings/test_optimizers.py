"""The optimizers in experiments: with every method, and resumed."""

from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.config.registry import class_of
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from tests.experiment.checkpoint.runs import Place, assert_same, metrics
from tests.experiment.notices import OF_SOME_METHODS, ignore
from tests.experiment.preparation.local_settings.methods import (
    EIGHT_ROUNDS,
    FOUR_ROUNDS,
    SIMULATED,
    choose_settings,
    take_in_turn,
)
from tests.experiment.preparation.local_settings.saved_models import load_models
from tests.optim.cases import CASES

long = pytest.mark.long

ONE_MODEL = ("allreduce", "ef21", "dp-sgd")
WITH_ALL = ("dsgd", *ONE_MODEL)
"""These step with all optimizers, and the other methods with two each."""


@pytest.mark.parametrize("case", [pytest.param(case, marks=[long] * (case != "nested")) for case in CASES])
def test_a_resumed_run_has_the_same_bits(case: str, tmp_path: Path) -> None:
    optimizer = CASES[case] | {"schedule": {"name": "cosine", "rounds": 20}}
    place = Place(tmp_path, **EIGHT_ROUNDS, optimizer=optimizer, diagnostics=[])
    place.simulate("stopped", rounds=5)
    assert_same(place.simulate("stopped", resume=""), place.simulate("whole", checkpoint={}))


class Tagged(torch.optim.SGD):
    """An optimizer that has a part of its state only after a step, where no check of the first round sees it."""

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | ({"tag": object()} if self.state else {})


def test_state_that_cannot_be_stored_is_refused_before_training(tmp_path: Path) -> None:
    """If checkpoints omitted it, a resumed run would differ."""
    place = Place(tmp_path, **FOUR_ROUNDS, optimizer={"name": f"{__name__}.Tagged", "lr": 0.1, "momentum": 0.9})
    with pytest.raises(ConfigError, match=r"cannot hold state\.local\.optimizer\.tag.*interval_s: null"):
        place.simulate("run", checkpoint={})
    assert not any((tmp_path / "run").iterdir())
    place.simulate("run", checkpoint={"interval_s": None}, diagnostics=[])


@long
@pytest.mark.parametrize("method", SIMULATED)
@ignore(*OF_SOME_METHODS)
def test_a_method_steps_with_the_optimizers_or_says_why_not(method: str, tmp_path: Path) -> None:
    place, ends = Place(tmp_path, **choose_settings(method), rounds=6, checkpoint={}), set()
    for optimizer in CASES.values() if method in WITH_ALL else take_in_turn(method, [*CASES.values()], 2):
        experiment = place.experiment(optimizer=optimizer)
        if class_of(method).replaces_optimizer is True:
            with pytest.raises(ConfigError, match="takes the local step itself"):
                prepare_main_method(experiment)
            continue
        modules = simulate(prepare_main_method(experiment), lambda _: None)
        models = [flat_parameters(module) for module in modules.values()]
        assert all(model.isfinite().all() for model in models), optimizer
        end = torch.cat(models).numpy().tobytes()
        assert end not in ends, optimizer
        ends.add(end)
        if method in ONE_MODEL:
            assert all(torch.equal(model, models[0]) for model in models), optimizer


@long
@pytest.mark.parametrize("case", ["rotational-adamw", "multilayer-lookahead"])
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "dsgd", "order": "adapt-while-communicate"},
        {"name": "delayed-dsgd", "delay": 3},
        {"name": "dcd", "compression": "int8"},
        {"name": "ef14", "compression": {"name": "random-k", "fraction": 0.1}},
        {"name": "exact-diffusion"},
    ],
    ids=lambda section: section["name"],
)
def test_pulling_weights_back_does_not_fight_the_mixing(case: str, algorithm: Any, tmp_path: Path) -> None:
    """A rotational step that restored norms at once would diverge: it and the mixing would correct the same error."""
    place = Place(tmp_path, nodes=4, rounds=120, evaluate_every=120, checkpoint={}, algorithm=algorithm)
    first, last = metrics(run := place.simulate("run", optimizer=CASES[case], diagnostics=[]))
    assert last["test_loss"] < 0.9 * first["test_loss"]
    assert load_models(run, 4).std(0).max() < 0.2


@long
@pytest.mark.parametrize("case", CASES)
def test_a_node_comes_back(case: str, tmp_path: Path) -> None:
    clock = {"gradient_s": 1, "crashes": [{"node": 1, "from_s": 4.5, "until_s": 9.5, "rejoin": "neighbor"}]}
    place = Place(tmp_path, optimizer=CASES[case], transport={"survive": True}, rounds=24, checkpoint={}, clock=clock)
    first, *_, last = metrics(place.simulate("run", evaluate_every=24, diagnostics=[]))
    assert last["test_loss"] < first["test_loss"]
