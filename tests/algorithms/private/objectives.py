"""An objective with samples, for private methods."""

from typing import Any

import torch
from torch import nn

from decentral.algorithms.private.random_source import RandomSource
from decentral.data.dataset import half_mean_squared_error
from decentral.data.minibatches import Batches
from decentral.experiment.tasks.objective import Objective

SOURCE = RandomSource(b"test")


def build_objective(inputs: Any, targets: Any, module: nn.Module | None = None) -> Objective:
    a, b = torch.as_tensor(inputs), torch.as_tensor(targets)
    module = module or nn.Linear(a.shape[1], 1, bias=False)
    objective = Objective(module.double(), half_mean_squared_error, Batches(a, b, 2, 0, 0), samples=lambda: (a, b))
    objective.pass_size = 8
    return objective
