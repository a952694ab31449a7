"""Targets of a user's own data are read as classes or as numbers, which is told, and doubted if unlikely."""

import numpy as np
import pytest
import torch

from decentral.data.targets import TargetReading, Targets, read_targets
from decentral.errors import Notice
from tests.support.combinations import for_each_row

CLASSES = torch.arange(60) % 3
ONE_HOT = torch.nn.functional.one_hot(CLASSES)
AGES = torch.from_numpy(np.random.default_rng(0).integers(18, 90, 400))
REAL = torch.linspace(-1, 1, 60)


def read(targets: torch.Tensor, kind: str | None = None) -> Targets:
    return read_targets(targets, targets[:20], kind, torch.float32)


@for_each_row(
    ("targets", "words"),
    [
        (CLASSES, "3 classes"),
        (CLASSES[:, None], "3 classes"),
        (CLASSES + 1, "3 classes, numbered from 1"),
        (ONE_HOT, "3 classes, from one-hot rows"),
        (ONE_HOT.float(), "3 classes, from one-hot rows"),
        (REAL, "numbers to predict"),
        (REAL.view(20, 3), "numbers to predict, 3 for each sample"),
        (torch.arange(400) % 100, "100 classes"),
        (torch.where(CLASSES == 1, -100, CLASSES), "3 classes; -100 is ignored"),
        (AGES + 0.5, "numbers to predict"),
        (AGES.float(), "numbers to predict"),
    ],
)
def test_ordinary_targets_are_read_without_a_doubt(targets: torch.Tensor, words: str) -> None:
    found = read(targets)
    assert (found.reading.description, found.reading.doubt) == (words, None)
    assert found.train.is_floating_point() == (found.classes is None)


def test_one_hot_rows_and_columns_are_the_class_numbers_in_them() -> None:
    for targets in (ONE_HOT, ONE_HOT.double(), CLASSES[:, None]):
        assert torch.equal(read(targets).train, CLASSES)


@for_each_row(
    ("targets", "doubt"),
    [
        (CLASSES.float(), "3 whole numbers from 0 to 2, like class numbers: set targets: classes"),
        (CLASSES.float()[:, None] + 1, "3 whole numbers from 1 to 3"),
        (2.0 * (CLASSES > 0) - 1, "2 whole numbers from -1 to 1"),
        ((torch.arange(400) % 100).float(), "100 whole numbers from 0 to 99"),
        ((ONE_HOT + ONE_HOT.roll(1, 1)).float(), "rows of 0 and 1: give class numbers"),
        (ONE_HOT * 0.8 + 0.2 / 3, "rows sum to 1, like probabilities of classes: give class numbers"),
        (AGES, "have no or hardly any samples: set targets: numbers if they are quantities"),
        (AGES[:50] * 1000, "have no or hardly any samples: set targets: numbers"),
    ],
)
def test_what_may_be_the_other_kind_is_doubted(targets: torch.Tensor, doubt: str) -> None:
    found = read(targets).reading
    assert found.doubt is not None
    assert doubt in found.doubt
    kind = "classes" if read(targets).classes else "numbers"
    assert read(targets, kind).reading.doubt is None


def test_the_user_decides() -> None:
    assert torch.equal(read(CLASSES.float(), "classes").train, CLASSES)
    assert read(CLASSES.float(), "classes").classes == 3
    for whole in (AGES, ONE_HOT):
        found = read(whole, "numbers")
        assert (found.classes, found.train.dtype) == (None, torch.float32)
        assert torch.equal(found.train, whole.float())


@pytest.mark.parametrize(
    ("targets", "found"), [(CLASSES + 0.5, "0.5 as a target"), (REAL.view(20, 3), "rows of numbers")], ids=str
)
def test_other_numbers_are_no_classes(targets: torch.Tensor, found: str) -> None:
    with pytest.raises(ValueError, match=f"{found}; classes must be whole numbers from 0, or one-hot rows"):
        read(targets, "classes")


def test_the_reading_says_what_the_target_means() -> None:
    with pytest.warns(Notice, match=r"targets of t:load are read as 3 classes \(target: 0.95 is an accuracy\)$"):
        read(CLASSES).reading.report("t:load", 0.95, classes=True)
    with pytest.warns(UserWarning, match=r"\(target: 0.9 is a test loss, not an accuracy\), but they are 3 ") as told:
        read(CLASSES.float()).reading.report("t:load", 0.9, classes=False)
    assert not issubclass(told[0].category, Notice)


@pytest.mark.filterwarnings("error")
def test_what_the_user_said_is_not_repeated() -> None:
    read(CLASSES.float(), "classes").reading.report("t:load", 0.9, classes=True)


def test_pixels_of_255_are_ignored_unless_they_continue_the_classes() -> None:
    """Masks of Cityscapes, VOC and others use 255 for pixels without a class."""
    masks = torch.arange(240).view(15, 4, 4) % 3
    masks[:, 0] = 255
    assert read(masks)[2:] == (3, TargetReading("3 classes; 255 is ignored", is_given=False), 255)
    masks[0, 1, 0] = 254
    assert (read(masks).classes, read(masks).ignored) == (256, -100)
    assert read(torch.tensor([0, 1, 255] * 20)).classes == 256
