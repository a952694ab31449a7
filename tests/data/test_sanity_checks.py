"""Inputs, losses and models that probably train poorly are warned of, others are not."""

import warnings
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decentral.data.dataset import Data
from decentral.data.sanity_checks import warn_of_loss, warn_of_scale
from tests.support.combinations import for_each_row

INPUTS = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(300) % 5


ORDINARY = Data(INPUTS[:200], CLASSES[:200], INPUTS[200:], CLASSES[200:], cross_entropy, classes=5)


def said_of_loss(module: nn.Module, data: Data) -> list[str]:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warn_of_loss(module, data, "mine:load")
    return [str(one.message) for one in told]


VALUES = replace(ORDINARY, train_targets=INPUTS[:200, 0], test_targets=INPUTS[200:, 0], classes=None)


@for_each_row(
    ("loss", "said"),
    [
        (cross_entropy, None),
        (nn.CrossEntropyLoss(label_smoothing=0.1), None),
        (nn.CrossEntropyLoss(reduction="sum"), "the loss of mine:load is a sum over samples"),
    ],
)
def test_a_loss_must_be_a_mean(loss: nn.Module, said: str | None) -> None:
    torch.manual_seed(0)
    found = said_of_loss(nn.Linear(4, 5), replace(ORDINARY, loss=loss))
    assert [said in line for line in found] == ([] if said is None else [True])


def test_a_softmax_before_cross_entropy_is_told() -> None:
    torch.manual_seed(0)
    (line,) = said_of_loss(nn.Sequential(nn.Linear(4, 5), nn.Softmax(dim=1)), ORDINARY)
    assert line.startswith("the model ends in a softmax, and cross-entropy applies another")
    assert said_of_loss(nn.Sequential(nn.Linear(4, 5), nn.LogSoftmax(dim=1)), ORDINARY) == []


@for_each_row(("factor", "lines"), [(1, 0), (10, 0), (255, 1)])
def test_inputs_that_were_never_scaled_are_told(factor: float, lines: int) -> None:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warn_of_scale(INPUTS.abs() * factor, "mine:load")
    assert len(told) == lines


def test_outputs_that_are_no_tensor_are_left_to_the_users_loss() -> None:
    class Pair(nn.Module):
        def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
            return x, x

    assert said_of_loss(Pair(), replace(VALUES, loss=lambda outputs, targets: outputs[0].sum())) == []
