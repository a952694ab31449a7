"""Splits, losses and models that train without an error and would give a wrong result are warned of, others are not."""

import warnings
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

from decentral.data.dataset import Data
from decentral.data.sanity_checks import warn_of_loss, warn_of_scale, warn_of_split
from tests.support.combinations import for_each, for_each_row

INPUTS = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(300) % 5


def split(inputs: Tensor, targets: Tensor, train: slice = slice(200), test: slice = slice(200, None)) -> Data:
    return Data(inputs[train], targets[train], inputs[test], targets[test], cross_entropy, classes=5)


ORDINARY = split(INPUTS, CLASSES)
RARE = split(INPUTS, torch.where(torch.arange(300) == 250, 4, CLASSES % 4))


def said_of(data: Data) -> list[str]:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warn_of_split(data, "mine:load")
    return [str(one.message) for one in told]


@for_each(
    data=[
        ORDINARY,
        RARE,  # one test sample of a class that no training sample has
        split(INPUTS, CLASSES, test=slice(200, 203)),
        split(INPUTS.sign(), CLASSES),  # 16 different samples
        replace(ORDINARY, train_targets=INPUTS[:200], test_targets=INPUTS[200:], classes=None),
        replace(ORDINARY, test_inputs=ORDINARY.train_inputs, test_targets=ORDINARY.train_targets, optimum=INPUTS[0]),
    ]
)
def test_ordinary_splits_pass_in_silence(data: Data) -> None:
    assert said_of(data) == []


@for_each_row(
    ("data", "said"),
    [
        (split(INPUTS, CLASSES, test=slice(200)), "the test samples of mine:load are training samples too"),
        (split(INPUTS, CLASSES, slice(300), slice(50, 90)), "the test samples of mine:load are training samples too"),
        (split(INPUTS, CLASSES, test=slice(100, 300)), "% of the test samples of mine:load are training samples too"),
        (split(INPUTS, CLASSES.sort().values), "60 of 100 test samples of mine:load have a class that no training"),
        (split(INPUTS, CLASSES.sort().values, slice(250), slice(250, None)), "mine:load have 1 of 5 classes"),
        (split(INPUTS, (CLASSES > 1).long().sort().values), "the test samples of mine:load have 1 of 2 classes"),
        (split(INPUTS, CLASSES * 0), "all training samples of mine:load have class 0"),
    ],
)
def test_a_split_that_measures_something_else_is_told(data: Data, said: str) -> None:
    (line,) = said_of(data)
    assert said in line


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


def test_a_loss_that_compares_all_with_all_is_told() -> None:
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    (line,) = said_of_loss(model, replace(VALUES, loss=lambda outputs, targets: (outputs - targets).square().mean()))
    assert "compares every output with every target" in line
    assert said_of_loss(model, replace(VALUES, loss=lambda outputs, targets: mse_loss(outputs[:, 0], targets))) == []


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
