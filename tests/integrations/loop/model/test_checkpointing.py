"""Activation checkpointing: the round must begin before the loss is computed, also if gradients are computed later."""

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.optim import SGD, Optimizer
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.features import batches, mlp
from tests.integrations.loop.methods import Drifting

MOVING = {
    "combine-then-adapt": {"name": "dsgd", "order": "combine-then-adapt"},
    "gradient elsewhere": {"name": Drifting},
}
"""Algorithms that move the model before they ask for a gradient."""

Forward = Callable[[nn.Module, Tensor], Tensor]


def nested(model: nn.Module, inputs: Tensor) -> Tensor:
    def inner(x: Tensor) -> Tensor:
        return checkpoint(model, x, use_reentrant=True)  # type: ignore[no-any-return]

    return checkpoint(inner, inputs, use_reentrant=True)  # type: ignore[no-any-return]


FORWARDS: dict[str, Forward] = {
    "reentrant": lambda model, inputs: checkpoint(model, inputs, use_reentrant=True),
    "not reentrant": lambda model, inputs: checkpoint(model, inputs, use_reentrant=False),
    "sequential": lambda model, inputs: checkpoint_sequential(model, 2, inputs, use_reentrant=True),
    "nested": nested,
}


def trained_on_ranks(forward: Forward, algorithm: Any) -> list[Tensor]:
    models = [mlp() for _ in range(2)]
    with torch.no_grad():
        for model in models:
            for number, parameter in enumerate(model.parameters()):
                parameter.copy_(torch.linspace(-0.3, 0.1 * number, parameter.numel()).view_as(parameter))

    def work(world: World) -> Tensor:
        session, module = Session(world), models[world.rank]
        model, optimizer = session.wrap(module, SGD(module.parameters(), lr=0.02), algorithm=algorithm)
        for inputs, targets in batches(seed=world.rank):
            if world.rank == 0:
                evaluated(model, inputs, forward)
            mse_loss(forward(model, inputs.requires_grad_()), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        session.close()
        return flat_parameters(module)

    return on_ranks(2, work, wire=WIRE)


@cache
def train_plainly(case: str) -> list[Tensor]:
    return trained_on_ranks(lambda model, inputs: model(inputs), MOVING[case])


def evaluated(model: nn.Module, inputs: Tensor, forward: Forward) -> None:
    """On one rank alone, in training mode: a round that began here would wait for the other one."""
    with torch.no_grad():
        model(inputs)
        forward(model, inputs.clone().requires_grad_())


@pytest.mark.filterwarnings("ignore:.*None of the inputs have requires_grad")
@pytest.mark.parametrize("forward", FORWARDS.values(), ids=FORWARDS)
@pytest.mark.parametrize("case", MOVING)
@pytest.mark.diagonal
def test_a_checkpointed_loop_is_the_plain_one(forward: Forward, case: str) -> None:
    """The backward pass repeats the forward. A round that begins there would mix the model in between."""
    assert all(map(torch.equal, trained_on_ranks(forward, MOVING[case]), train_plainly(case)))


class Repeated(torch.autograd.Function):
    """Checkpointing that cannot be told from an evaluation: its forward has no context."""

    @staticmethod
    def forward(model: nn.Module, inputs: Tensor) -> Tensor:  # type: ignore[override]
        return model(inputs)  # type: ignore[no-any-return]

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[nn.Module, Tensor], output: Tensor) -> None:
        ctx.model, ctx.inputs = inputs

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:  # type: ignore[override]
        with torch.enable_grad():
            ctx.model(ctx.inputs.detach()).backward(gradient)
        return None, torch.zeros_like(ctx.inputs)


def test_a_round_that_would_begin_in_a_backward_pass(session: Session) -> None:
    def first_step(algorithm: Any) -> Optimizer:
        model = mlp()
        model, optimizer = session.wrap(model, SGD(model.parameters(), lr=0.1), algorithm=algorithm)
        inputs, targets = next(batches())
        mse_loss(Repeated.apply(model, inputs.requires_grad_()), targets).backward()
        optimizer.step()
        return optimizer

    assert session.find_wrapped(first_step("dsgd")).replica.round == 1
    with pytest.raises(ConfigError, match=r"Drifting changes the model .* was seen before this backward pass"):
        first_step({"name": Drifting})
