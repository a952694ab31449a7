"""Scores how difficult each of a node's samples is, for data orders that follow a curriculum.

The score is the sample's loss under a teacher: a copy of the initial model, trained briefly on this node's data alone.
"""

from copy import deepcopy

import torch
from torch import Tensor, nn

from decentral.config.order import PacedOrder
from decentral.data.minibatches import Batches, StoredBatches
from decentral.data.pacing import compute_sample_losses
from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import Objective, flat_parameters
from decentral.interface.local_problem import LossFunction
from decentral.interface.optimizer import TorchOptimizerFactory


def score_difficulty(
    section: PacedOrder,
    model: nn.Module,
    loss: LossFunction,
    batches: Batches | StoredBatches,
    device: torch.device,
    pass_size: int,
) -> Tensor:
    """Train a teacher on a node's minibatches, and return the teacher's loss `(N,)` on each of the node's samples.

    The scores depend on nothing that the run changes, so a resumed run computes them again and no checkpoint holds
    them.

    Raises:
        ConfigError: the teacher fails or diverges.
    """
    objective = Objective(deepcopy(model).to(device), loss, batches)
    x = flat_parameters(model).to(device)
    adam = TorchOptimizerFactory(torch.optim.Adam, {"lr": section.teacher_lr}).bind(x, objective.layout)
    for _ in range(section.teacher_steps):
        objective.begin_step()
        adam.step(objective.gradient(x).gradient)
    if not x.isfinite().all():
        problem = f"found {section.teacher_lr:g}, with which the teacher diverged; lower it"
        raise ConfigError(problem, (*section.path, "teacher_lr"))
    teacher = objective.module_at(x)
    return torch.cat([compute_sample_losses(teacher, loss, *part, pass_size).cpu() for part in batches.load_in_parts()])
