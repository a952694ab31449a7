"""Images as files have them, and their conversion to training data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import adaptive_avg_pool2d, cross_entropy

from decentral.data.dataset import Data
from decentral.data.standardization import apply_standardization, compute_channel_statistics
from decentral.seeding import build_generator


@dataclass(frozen=True, eq=False)
class RawImages:
    """Images with their classes."""

    train_images: Tensor  # (N, C, H, W) uint8
    train_labels: Tensor  # (N,) int64
    test_images: Tensor  # (M, C, H, W) uint8
    test_labels: Tensor  # (M,) int64
    classes: int = 10
    class_names: Sequence[str] | None = None
    versions: Mapping[str, str] = field(default_factory=dict)  # as in Data


def shrink_images(raw: RawImages, size: int) -> RawImages:
    """Reduce images to `size` by `size` pixels, each the rounded mean of those that it covers."""
    train, test = (
        torch.cat([adaptive_avg_pool2d(part.float(), size).round_().byte() for part in torch.split(images, 1024)])
        for images in (raw.train_images, raw.test_images)
    )
    return replace(raw, train_images=train, test_images=test)


def standardize_images(raw: RawImages, dtype: torch.dtype, by: str = "training") -> Data:
    """Standardize images per channel by the training or test images (scaling to [0, 1] would cancel)."""
    mean, deviation = compute_channel_statistics(raw.test_images if by == "test" else raw.train_images)
    train, test = (
        apply_standardization(images, mean, deviation, dtype) for images in (raw.train_images, raw.test_images)
    )
    return Data(
        train,
        raw.train_labels,
        test,
        raw.test_labels,
        cross_entropy,
        raw.classes,
        class_names=raw.class_names,
        versions=raw.versions,
    )


def draw_test_samples(labels: NDArray[np.int64], fraction: float, purpose: str = "test samples") -> NDArray[np.bool_]:
    """Draw a mask `(N,)` of a fraction of each class, the same for every seed.

    Each class keeps at least one sample for training, and has at least one for testing if it has two.
    """
    rng = build_generator(0, -1, purpose)
    mask = np.zeros(len(labels), dtype=bool)
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        mask[members[: min(max(1, round(fraction * len(members))), len(members) - 1)]] = True
    return mask
