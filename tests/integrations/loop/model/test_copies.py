"""Copies and state dicts of a wrapped model keep their values, whatever its dtype, memory format or parametrization."""

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import weight_norm

from decentral.integrations.loop.session import Session
from decentral.runtime.bitwise_equality import is_bitwise_equal
from tests.integrations.loop.every_method import in_sessions


@pytest.mark.parametrize("conversion", [{"dtype": torch.bfloat16}, {"memory_format": torch.channels_last}], ids=str)
def test_a_state_dict_of_the_average_outlasts_the_context(conversion: dict[str, Any]) -> None:
    """Parameters that are copies must not get the node's own values back in place: the state dict would too."""

    def work(session: Session) -> None:
        model, rank = nn.Conv2d(2, 2, 2).to(**conversion), session.world.rank
        for parameter in model.parameters():
            nn.init.constant_(parameter, 2 * rank)
        session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), synchronize=False)
        with torch.inference_mode(), session.find_wrapped(model).use_average(10):
            averaged, strides = model.state_dict(), model.weight.stride()
        assert all((tensor == 1).all() for tensor in averaged.values())
        assert all((parameter == 2 * rank).all() for parameter in model.parameters())
        assert model.weight.stride() == strides

    in_sessions(work, nodes=2)


def test_a_parametrized_model_is_copied_without_hooks(session: Session) -> None:
    """Its class has a `__deepcopy__` of its own, which would follow the hooks to the store and fail."""
    model = weight_norm(nn.Linear(3, 2))
    session.wrap(model, torch.optim.SGD(model.parameters(), 0.1))
    rounds, copied = session.find_wrapped(model).replica, deepcopy(model)
    outputs = copied(torch.ones(3))
    assert not rounds.is_running
    assert torch.equal(model(torch.ones(3)), outputs)
    assert rounds.is_running


def test_the_moments_of_a_scalar_have_its_16_bits() -> None:
    """If they were taken for counters, they would stay in float32 after a step, and loading would round them."""

    def work(session: Session) -> None:
        model = nn.ParameterList([nn.Parameter(torch.tensor(1.0, dtype=torch.bfloat16))])
        _, optimizer = session.wrap(model, torch.optim.Adam(model.parameters()), algorithm="allreduce")
        (model[0] * (1 + session.world.rank)).backward()
        optimizer.step()
        saved = deepcopy(optimizer.state_dict())
        optimizer.load_state_dict(deepcopy(saved))
        assert is_bitwise_equal(optimizer.state_dict(), saved)

    in_sessions(work, nodes=2)
