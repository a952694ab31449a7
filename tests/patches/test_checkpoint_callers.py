"""The frames of torch.distributed.checkpoint still tell why it calls an optimizer."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import state_dict
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_optimizer_state_dict

from decentral.patches import checkpoint_callers
from decentral.patches.checkpoint_callers import (
    has_state_dict_option,
    is_called_for_checkpoint,
    is_creating_optimizer_state,
    list_keys_being_loaded,
)

OPTIONS = ("full_state_dict", "flatten_optimizer_state_dict")


@pytest.fixture
def model() -> torch.nn.Module:
    return torch.nn.Linear(1, 1)


@pytest.fixture
def optimizer(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters())


def test_the_step_that_creates_a_state_differs_from_a_real_one(model, optimizer) -> None:
    seen = []
    optimizer.register_step_pre_hook(lambda *_: seen.append(is_creating_optimizer_state()))
    get_optimizer_state_dict(model, optimizer)
    optimizer.step()
    assert seen == [True, False]


@pytest.mark.parametrize("option", OPTIONS)
def test_a_hook_sees_the_options_of_the_caller(model, optimizer, option: str) -> None:
    seen = []
    optimizer.register_state_dict_pre_hook(
        lambda _: seen.append((is_called_for_checkpoint(), [*filter(has_state_dict_option, OPTIONS)]))
    )
    get_optimizer_state_dict(model, optimizer, options=StateDictOptions(**{option: True}))
    optimizer.state_dict()
    assert seen == [(True, [option]), (False, [])]


@pytest.mark.parametrize("constant", ["_CREATES_STATE", "_OPTIONS_VARIABLE"])
def test_a_name_that_torch_has_changed_is_reported(model, optimizer, constant: str, monkeypatch) -> None:
    monkeypatch.setattr(checkpoint_callers, constant, "renamed")
    seen = []
    optimizer.register_step_pre_hook(lambda *_: seen.append(is_creating_optimizer_state()))
    optimizer.register_state_dict_pre_hook(lambda _: has_state_dict_option(OPTIONS[0]))
    with pytest.warns(UserWarning, match=f"found no `{state_dict.__name__}.*renamed"):
        get_optimizer_state_dict(model, optimizer)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_an_object_learns_which_keys_are_being_loaded(model, tmp_path) -> None:
    seen = []
    model.register_state_dict_pre_hook(lambda *_: seen.append(list_keys_being_loaded()))
    dcp.save({"model": model, "step": 1}, checkpoint_id=tmp_path)
    dcp.load({"model": model}, checkpoint_id=tmp_path)
    model.state_dict()
    assert [keys and {*keys} for keys in seen] == [None, {"model.weight", "model.bias", "step"}, None]
