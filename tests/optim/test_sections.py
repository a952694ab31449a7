"""The section `optimizer:`: short names, Lookahead's inner optimizer, mistakes and memory."""

import re
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from decentral import optim
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.tasks.optimizer import (
    build_optimizer_factory,
    count_state_vectors,
    find_stepping_class,
    import_optimizer,
)
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.synonyms import SHORT_OPTIMIZERS, simplify_name
from tests.experiment.checkpoint.runs import Place


def load(section: Any) -> TorchOptimizerFactory:
    return build_optimizer_factory(validate_sections(optimizer=section).optimizer, 1)


def test_each_short_name_leads_to_its_class_and_is_on_the_page() -> None:
    page = (Path(__file__).parents[2] / "docs" / "guides" / "local-training.md").read_text()
    for name in SHORT_OPTIMIZERS:
        kind = import_optimizer(validate_sections(optimizer=name).optimizer.name, ())
        assert kind.__name__.lower() == simplify_name(name)
        assert f"`{name}`" in page
    assert {f"decentral.optim.{name}" for name in optim.__all__} < set(SHORT_OPTIMIZERS.values())
    assert load("sgd").is_bare_sgd


def test_the_rate_is_that_of_the_innermost_optimizer() -> None:
    section = validate_sections(optimizer={"name": "lookahead", "of": {"name": "lookahead", "of": "adam"}}).optimizer
    assert find_stepping_class(section)[0] == "torch.optim.Adam"


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"name": "adabelif"}, "did you mean 'decentral.optim.AdaBelief'?"),
        ({"name": "decentral.optim.Frugal"}, "did you mean 'FRUGAL'?"),
        ({"name": "adabelief", "beta": 0.9}, "did you mean 'betas'?"),
        ({"name": "rotational-sgd", "weight_decay": 0}, "it sets the angle"),
        ({"of": "adamv"}, "unknown optimizer 'adamv'; did you mean"),
        ({"of": [1.5]}, "unknown optimizer"),
        ({"of": {"lr": 1}}, "write it beside `of:`"),
        ({"of": "torch.optim.LBFGS"}, "without a closure"),
        ({"momentum": 0.9}, "write it under `of:`"),
        ({"optimizer": "adam"}, "did you mean 'of'?"),
        ({"inner_momentum": "reset"}, "this SGD has no momentum"),
        ({"k": 0}, "found k=0; required"),
        ({"alpha": 0}, "found alpha=0.0; required"),
        ({"name": "multilayer-lookahead", "k": [2]}, "one number for each layer"),
    ],
)
def test_a_mistake_is_named(section: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        load({"name": "lookahead"} | section)


def test_a_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """A package of optimizers may import each on first use, and only then find that it lacks another."""
    monkeypatch.setitem(sys.modules, "absent_package", None)
    monkeypatch.delattr(optim, "DiffGrad")
    monkeypatch.setattr(optim, "__getattr__", lambda _: import_module("absent_package"), raising=False)
    with pytest.raises(MissingEnvironmentError, match="pip install absent_package"):
        load("diffgrad")


def test_the_state_is_counted_in_models() -> None:
    sections = ["sgd", "adam", "diffgrad", "frugal", "m-fac", "adagrad-norm", {"name": "lookahead", "of": "adam"}]
    assert [count_state_vectors(load(section)) for section in sections] == [0, 2, 3, 0.5, 512, 0, 3]


def test_a_large_history_is_warned_of(tmp_path: Path) -> None:
    place = Place(tmp_path, optimizer={"name": "m-fac", "lr": 0.001}, model={"name": "mlp", "hidden": [10000]})
    with pytest.warns(UserWarning, match=r"M-FAC takes 1\.54 GB per node and 4\.61 GB in total"):
        prepare_main_method(place.experiment())
