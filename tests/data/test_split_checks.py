"""A test set on which a score says nothing about new samples is refused, unless the experiment asks for it."""

import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset

from decentral.config.loading import validate_sections
from decentral.data.dataset import Data
from decentral.data.split_checks import check_split
from decentral.experiment.tasks.task import build_task
from tests.data.datasets import Points
from tests.data.files import fault
from tests.experiment.notices import TARGETS, ignore
from tests.support.combinations import for_each, for_each_row

INPUTS = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(300) % 5
SHUFFLED = torch.randperm(300, generator=torch.Generator().manual_seed(0))


def split(inputs: Tensor, targets: Tensor, train: slice = slice(200), test: slice = slice(200, None)) -> Data:
    return Data(inputs[train], targets[train], inputs[test], targets[test], cross_entropy, classes=5)


def check(data: Data, *test_may_have: str) -> None:
    check_split(data, validate_sections(data="mine:load", test_may_have=test_may_have))


ORDINARY = split(INPUTS, CLASSES)


@for_each(
    data=[
        ORDINARY,
        split(INPUTS, torch.where(torch.arange(300) == 250, 4, CLASSES % 4)),  # a rare class
        split(INPUTS, CLASSES, test=slice(200, 203)),
        split(INPUTS.sign(), CLASSES),  # 16 different samples
        replace(ORDINARY, train_targets=INPUTS[:200], test_targets=INPUTS[200:], classes=None),
        replace(ORDINARY, test_inputs=ORDINARY.train_inputs, test_targets=ORDINARY.train_targets, optimum=INPUTS[0]),
    ]
)
def test_ordinary_splits_pass_in_silence(data: Data) -> None:
    check(data)


@for_each(levels=[2, 3, 4, 6, 10], seed=range(4))
@ignore(".*if that is no coincidence")
def test_samples_that_are_equal_by_chance_are_not_refused(levels: int, seed: int) -> None:
    check(split(torch.randint(levels, (300, 4), generator=torch.Generator().manual_seed(seed)).float(), CLASSES))


@for_each_row(
    ("data", "found", "intent"),
    [
        (split(INPUTS, CLASSES, test=slice(200)), "the test samples of mine:load are training", "training-samples"),
        (split(INPUTS.sign(), CLASSES, test=slice(200)), "the test samples of mine:load are", "training-samples"),
        (split(INPUTS[:, :1], CLASSES, slice(300), slice(50, 90)), "are training samples too", "training-samples"),
        (split(INPUTS, CLASSES, test=slice(100, 300)), "about 50% of the test samples", "training-samples"),
        (split(INPUTS[SHUFFLED // 3], CLASSES), "are training samples too", "training-samples"),  # each row thrice
        (split(INPUTS, CLASSES.sort().values), "60 of 100 test samples of mine:load have a", "untrained-classes"),
    ],
)
@ignore("the test samples of .* have 2 of 4 classes")
def test_a_split_that_measures_something_else_is_refused(data: Data, found: str, intent: str) -> None:
    text = fault(check, data)
    assert found in text
    assert f"`test_may_have: [{intent}]`" in text
    check(data, intent)


@for_each_row(
    ("data", "said"),
    [
        (split(INPUTS, CLASSES.sort().values, slice(250), slice(250, None)), "mine:load have 1 of 5 classes"),
        (split(INPUTS, (CLASSES > 1).long().sort().values), "the test samples of mine:load have 1 of 2 classes"),
        (split(INPUTS, CLASSES * 0), "all training samples of mine:load have class 0"),
        (split((1.2 * INPUTS).round(), CLASSES), "are training samples too; if that is no coincidence"),
    ],
)
def test_a_split_that_may_be_a_slip_is_told(data: Data, said: str) -> None:
    with pytest.warns(UserWarning, match=said):
        check(data)


def build_points() -> Points:
    points = Points()
    vars(points)["classes"] = list("abc")
    return points


POINTS = build_points()


def load() -> object:
    """Stands for the user's function."""


@for_each(
    parts=[
        (POINTS, POINTS),
        (POINTS, build_points()),
        (POINTS, Subset(POINTS, range(20))),
    ]
)
@ignore(TARGETS)
def test_data_sets_that_share_samples_are_refused(parts: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "load", lambda: parts)
    data = f"{__name__}:load"
    assert "are training samples too" in fault(build_task, validate_sections(data=data), 0)
    build_task(validate_sections(data=data, test_may_have=["training-samples"]), 0)


def test_named_classes_must_be_spelled_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    names = np.resize(["Yes", "yes", "no"], 300)
    monkeypatch.setattr(sys.modules[__name__], "load", lambda: (INPUTS[:200], names[:200], INPUTS[200:], names[200:]))
    assert "returned the classes 'Yes' and 'yes'" in fault(build_task, validate_sections(data=f"{__name__}:load"), 0)
