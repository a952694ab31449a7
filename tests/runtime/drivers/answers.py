"""Answers to effects that need no model."""

import torch
from torch import Tensor

from decentral.interface.peer import LossAndGradient

LOSS = torch.zeros(())


def no_gradient(at: Tensor) -> LossAndGradient:
    return LossAndGradient(LOSS, torch.zeros_like(at))
