"""Draw a small model and train it."""

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim import Optimizer

from tests.integrations.loop.features import FEATURES, batches


def drawn(feature: str, seed: int) -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        return FEATURES[feature].model()


def trained(model: nn.Module, optimizer: Optimizer, seed: int) -> None:
    for inputs, targets in batches(seed=seed):
        mse_loss(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
