"""Hooks call back for the module itself, and neither its copies nor its pickles have them."""

import pickle
from copy import deepcopy

import pytest
import torch
from torch import nn

from decentral.errors import MissingEnvironmentError
from decentral.patches.module_hooks import ModuleHooks, NoSync, add_join_refusal


def use(module: nn.Module) -> None:
    module(torch.ones(1))
    module.load_state_dict(module.state_dict())


def watch(module: nn.Module, events: list[str]) -> ModuleHooks:
    NoSync.give_to(module)
    add_join_refusal(module)
    return ModuleHooks(
        module, lambda: events.append("forward"), lambda: events.append("save"), lambda _: events.append("load")
    )


@pytest.mark.parametrize("has_deepcopy", [False, True])
def test_only_the_module_itself_calls_back_until_the_hooks_are_removed(has_deepcopy: bool) -> None:
    module = nn.utils.parametrizations.weight_norm(nn.Linear(1, 1)) if has_deepcopy else nn.Linear(1, 1)
    attributes = set(vars(module))
    events: list[str] = []
    hooks = watch(module, events)
    copy = deepcopy(module)
    for used in (module, copy):
        use(used)
    hooks.remove()
    use(module)
    assert events == ["forward", "save", "load"]
    assert set(vars(module)) == set(vars(copy)) == attributes


def test_a_pickle_does_not_need_this_package() -> None:
    module = nn.Linear(1, 1)
    watch(module, [])
    assert b"decentral" not in pickle.dumps(module)


def test_hooks_that_torch_keeps_elsewhere_are_an_error() -> None:
    module = nn.Linear(1, 1)
    del module._state_dict_pre_hooks
    with pytest.raises(MissingEnvironmentError, match="out of a model's copies"):
        watch(module, [])
