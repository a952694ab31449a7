"""A loss whose shapes broadcast teaches the model only the mean target, and is refused."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, mse_loss

from decentral.config.loading import validate_sections
from decentral.data.dataset import Data
from decentral.errors import ConfigError
from decentral.experiment.tasks.model_check import check_model
from tests.support.combinations import for_each, for_each_row

Loss = Callable[[Tensor, Tensor], Tensor]
INPUTS = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
TARGETS = (torch.arange(40) >= 30).float()  # the first are all alike


def check(loss: Loss, targets: Tensor = TARGETS, *last_layers: nn.Module) -> None:
    model = nn.Sequential(nn.Linear(3, 1), *last_layers)
    nn.init.zeros_(model[0].weight)  # so that its outputs show nothing
    experiment = validate_sections(data="mine:load", model="mine:build")
    check_model(model, experiment.model, Data(INPUTS, targets, INPUTS, targets, loss, classes=None), experiment)


def square(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().mean()


@for_each(loss=[square, mse_loss, nn.L1Loss()])
def test_a_loss_that_compares_all_with_all_is_refused(loss: Loss) -> None:
    with pytest.raises(ConfigError, match=r"outputs have shape \(b, 1\) and targets \(b,\); return targets of shape"):
        check(loss)
    with pytest.raises(ConfigError, match=r"outputs have shape \(b,\) and targets \(b, 1\)"):
        check(loss, TARGETS[:, None], nn.Flatten(0))
    check(loss, TARGETS[:, None])
    check(lambda outputs, targets: loss(outputs, targets.view_as(outputs)))


@for_each_row(
    "loss",
    [
        lambda outputs, targets: mse_loss(outputs[:, 0], targets),
        lambda outputs, targets: square(outputs.squeeze(), targets),
        lambda outputs, targets: square(outputs, targets[:, None]),
        lambda outputs, targets: square(outputs.flatten(), targets).sqrt(),  # no mean over samples
        lambda outputs, targets: binary_cross_entropy_with_logits(outputs.squeeze(1), targets),
        lambda outputs, targets: ((outputs.T - outputs) * (targets[:, None] - targets)).relu().mean(),  # ranks pairs
        lambda outputs, targets: (outputs.mean() - targets.mean()).square(),  # matches distributions
    ],
)
def test_losses_that_pair_their_samples_or_need_no_pairs_pass(loss: Loss) -> None:
    check(loss)
