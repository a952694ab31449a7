"""Refuse test samples on which a score would not say how a model does on new samples."""

import warnings
from math import comb

import numpy as np
import torch
from torch import Tensor

from decentral.config import Experiment, LibSVM, OwnCode
from decentral.config.data import Columns
from decentral.data.dataset import Data
from decentral.data.stored_samples import Column
from decentral.errors import ConfigError

PROBES = 32
"""Number of samples to search for in the training set, since a search for all would take long."""

REPEATED_SHARE = 0.25
"""Share of the test samples from which it matters that they occur among the training samples."""

CHANCE = 1e-3
"""Repetitions that are less likely than this are no coincidence."""

UNTRAINED_SHARE = 0.01
"""Up to this share, test samples of classes without training samples are those of rare classes."""


def check_split(data: Data, experiment: Experiment) -> None:
    """Check the split of a user's own data into training and test samples.

    Raises:
        ConfigError: test samples are training samples, or have other classes, and `test_may_have` does not allow it.
    """
    section = experiment.data
    if experiment.predates_checks or not isinstance(section, OwnCode | Columns | LibSVM) or data.optimum is not None:
        return
    is_scored_on_training = isinstance(section, LibSVM) and section.test is None and section.test_fraction == 0
    if not is_scored_on_training and "training-samples" not in experiment.test_may_have:
        _check_repetitions(data, experiment)
    # A stream shows only its first samples, and a site only its own.
    if data.classes is not None and data.stream is None and not data.is_local:
        _check_classes(data, experiment)


def _check_repetitions(data: Data, experiment: Experiment) -> None:
    name = experiment.data.name
    train, test = data.train_inputs, data.test_inputs
    if not isinstance(train, Tensor) or not isinstance(test, Tensor):
        if data.overlap >= REPEATED_SHARE or _begin_alike(train, test):
            raise _build_refusal(f"test samples of {name} are training samples too", "training-samples", experiment)
        return
    train, test = train.reshape(len(train), -1), test.reshape(len(test), -1)
    copies = _count_copies(train, test)
    if (share := float(np.mean(copies > 0))) < REPEATED_SHARE:
        return
    part = "the" if share == 1 else f"about {share:.0%} of the"
    problem = f"{part} test samples of {name} are training samples too"
    is_same = train.shape == test.shape and torch.equal(train, test)
    if is_same or _has_distinctive_rows(train) or _exceeds_chance(copies, _count_copies(train, train) - 1):
        raise _build_refusal(problem, "training-samples", experiment)
    if np.mean(copies == 1) >= REPEATED_SHARE:  # more copies are normal in tables with few categories
        warnings.warn(f"{problem}; if that is no coincidence, remove the duplicates", stacklevel=3)


def _begin_alike(train: Column, test: Column) -> bool:
    """Whether two sets of inputs are equally long and begin with the same different samples: one was loaded twice."""
    if len(train) != len(test):
        return False
    first = train[:PROBES]
    return torch.equal(first, test[:PROBES]) and not bool((first == first[0]).all())


def _count_copies(train: Tensor, samples: Tensor) -> np.ndarray:
    """Return how often each of up to PROBES of `samples: (M, d)` occurs in `train: (N, d)`."""
    columns = train[:1000].double().var(dim=0, correction=0).topk(min(8, train.shape[1])).indices
    widest = train[:, columns[0]].detach().double().cpu().contiguous().numpy()
    probes = torch.linspace(0, len(samples) - 1, min(PROBES, len(samples)), device="cpu").long()
    counts = []
    for sample in samples[probes]:
        rows = torch.from_numpy(np.flatnonzero(widest == float(sample[columns[0]])))
        for column in columns[1:]:
            rows = rows[train[rows, column] == sample[column]]
        counts.append(int((train[rows] == sample).all(dim=1).sum()))
    return np.array(counts)


def _exceeds_chance(test_copies: np.ndarray, train_copies: np.ndarray) -> bool:
    """Whether test samples repeat training samples more often than these repeat each other, by Fisher's exact test.

    In a proper split both happen equally often, however few different samples there are.
    """
    tested, trained = len(test_copies), len(train_copies)
    found = np.count_nonzero(test_copies)
    total = found + np.count_nonzero(train_copies)
    ways = sum(comb(tested, count) * comb(trained, total - count) for count in range(found, total + 1))
    return ways / comb(tested + trained, total) < CHANCE


def _has_distinctive_rows(train: Tensor) -> bool:
    """Whether three unrelated columns of `(N, d)` each tell most rows apart, so that equal rows are duplicates."""
    rows = np.unique(train[:1000, :100].detach().double().cpu().numpy(), axis=0)
    ranks = [np.unique(column, return_inverse=True)[1] for column in rows.T]
    # A column and its logarithm have the same ranks, and count once.
    distinctive = {rank.tobytes() for rank in ranks if 2 * rank.max() >= len(rows)}
    return len(rows) >= PROBES and len(distinctive) >= 3


def _check_classes(data: Data, experiment: Experiment) -> None:
    name = experiment.data.name
    train_targets, test_targets = data.train_targets, data.test_targets
    if not isinstance(train_targets, Tensor) or not isinstance(test_targets, Tensor) or train_targets.ndim != 1:
        return
    train_targets, test_targets = (part[part != data.ignored] for part in (train_targets, test_targets))
    train, test = torch.unique(train_targets), torch.unique(test_targets)
    untrained = test_targets[~torch.isin(test_targets, train)]

    def name_class(number: Tensor) -> str:
        return repr(data.class_names[int(number)] if data.class_names else int(number))

    if len(untrained) > UNTRAINED_SHARE * len(test_targets) and "untrained-classes" not in experiment.test_may_have:
        problem = (
            f"{len(untrained):,} of {len(test_targets):,} test samples of {name} have a class that no training sample "
            f"has, such as {name_class(untrained[0])}"
        )
        raise _build_refusal(problem, "untrained-classes", experiment)
    remedy = "shuffle before you split off the test set"
    if len(train) == 1 < len(train_targets):
        warnings.warn(f"all training samples of {name} have class {name_class(train[0])}; {remedy}", stacklevel=3)
    elif 2 * len(test) <= len(train) and len(test_targets) >= 5 * len(train):
        warnings.warn(f"the test samples of {name} have {len(test)} of {len(train)} classes; {remedy}", stacklevel=3)


_REMEDIES = {
    "training-samples": "keep each sample in only one of the two sets",
    "untrained-classes": "give both sets the same labels, and shuffle before you split",
}


def _build_refusal(problem: str, intent: str, experiment: Experiment) -> ConfigError:
    intents = ", ".join([*experiment.test_may_have, intent])
    remedy = f"{_REMEDIES[intent]}, or add the top-level key `test_may_have: [{intents}]`"
    return ConfigError(f"{problem}; {remedy}", experiment.data.path)
