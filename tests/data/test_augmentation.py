"""Crops and flips of minibatches, against all windows of the padded image."""

from typing import Any

import numpy as np
import pytest
import torch

import decentral
from decentral.errors import ConfigError
from decentral.experiment.tasks.task import Task, build_task
from tests.support.combinations import for_each_row

EXPERIMENT = {"nodes": 2, "rounds": 2, "data": "digits", "model": "linear", "algorithm": "dsgd", "topology": "ring"}


def build(**settings: Any) -> Task:
    return build_task(decentral.load(EXPERIMENT, **settings).experiment, seed=0)


@for_each_row(("crop", "flip"), [(1, True), (2, False), (0, True)])
def test_each_image_is_a_window_of_the_padded_one_and_all_windows_occur(crop: int, flip: bool) -> None:
    plain = build(batch_size=400)
    images, labels = plain.build_batches(1).next()
    changed, same_labels = build(batch_size=400, augment={"crop": crop, "flip": flip}).build_batches(1).next()
    black = float(plain.data.tensors[0].min())
    padded = np.pad(images.numpy(), [(0, 0), (0, 0), (crop, crop), (crop, crop)], constant_values=black)
    shifts = range(2 * crop + 1)
    windows = [padded[..., top : top + 8, left : left + 8] for top in shifts for left in shifts]
    windows += [window[..., ::-1] for window in windows if flip]
    matches = np.array([(window == changed.numpy()).all(axis=(1, 2, 3)) for window in windows])  # (windows, b)
    assert matches.any(axis=0).all()
    assert matches.any(axis=1).all()
    assert torch.equal(labels, same_labels)


def test_a_batch_depends_on_its_number_alone_so_that_a_run_resumes() -> None:
    task = build(batch_size=2000, augment={})  # every batch has all samples of the node
    batches = task.build_batches(0)
    first, second = (batches.next()[0] for _ in range(2))
    resumed = task.build_batches(0)
    resumed.taken = 1
    assert torch.equal(resumed.next()[0], second)
    assert not torch.equal(first, second)


@for_each_row(
    ("settings", "message"),
    [
        ({"augment": {"crop": 8}}, "found 8 for images of 8 by 8 pixels"),
        ({"augment": {}, "data": "quadratics"}, r"found samples of shape \(10,\).*required: images"),
    ],
)
def test_what_cannot_be_cropped_is_refused(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build(**settings)
