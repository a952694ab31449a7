"""A small problem for optimizers."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral import config
from decentral.experiment.tasks.optimizer import build_optimizer_factory
from tests.optim.cases import CASES

INPUTS = torch.arange(80.0).square().sin().view(10, 2, 4)


def build(case: str, parameters: Any, **changes: Any) -> Optimizer:
    factory = build_optimizer_factory(config.Optimizer(**CASES[case] | changes), 1)
    return factory.constructor(parameters, **factory.options)


def draw(seed: int = 0) -> nn.Sequential:
    torch.default_generator.manual_seed(seed)  # torch.manual_seed formats a traceback for each kind of GPU
    return nn.Sequential(nn.Conv1d(2, 4, 3), nn.Flatten(), nn.Tanh(), nn.Linear(8, 3))


def differentiate(model: nn.Module) -> Tensor:
    model.zero_grad()
    loss = (model(INPUTS.to(next(model.parameters()))) - 1).square().mean()
    loss.backward()
    return loss


def flat(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(model: nn.Module, optimizer: Optimizer, steps: int = 7) -> Tensor:
    for _ in range(steps):
        differentiate(model)
        optimizer.step()
    return flat(model)
