"""Lengths in epochs: wherever an experiment counts rounds, it may say `5 epochs` in place of a number.

An epoch is the rounds in which all nodes together draw as many samples as the training set has. Lengths become rounds
when the file is loaded, so that run folders and all later code know only rounds.
"""

import re
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from decentral.config import Experiment, KeyPath

KEYS = ("rounds", "evaluate_every", "warmup", "at", "offset", "every")
"""Keys that count rounds, in whichever section they stand."""
COUNT_SAMPLES = "decentral.experiment.preparation.epochs:count_training_samples"
"""The function that loads the data to count it. It needs torch, so it is imported only if a file has epochs."""

_EPOCHS = re.compile(r"(\d+\.?\d*|\.\d+) *epochs?", re.IGNORECASE)


def replace_epochs(tree: Any, convert: Callable[[float], int], path: KeyPath = ()) -> Any:
    """Return a copy of an experiment's tree in which `convert(epochs)` stands for each length in epochs."""
    if isinstance(tree, dict):
        return {key: replace_epochs(value, convert, (*path, key)) for key, value in tree.items()}
    if isinstance(tree, list):
        return [replace_epochs(item, convert, path) for item in tree]
    counts_rounds = bool(path) and path[-1] in KEYS and path[0] != "sweep"  # each cell of a sweep is loaded anew
    match = _EPOCHS.fullmatch(tree) if counts_rounds and isinstance(tree, str) else None
    return tree if match is None else convert(float(match[1]))


def count_rounds(epochs: float, rounds_per_epoch: float) -> int:
    """Return the nearest number of rounds, which is 0 only for 0 epochs."""
    return max(1, round(epochs * rounds_per_epoch)) if epochs else 0


def measure_epoch(experiment: Experiment, counts: dict[str, int]) -> float:
    """Return the rounds of an epoch.

    Args:
        counts: numbers of samples that are known already, by the settings on which they depend; a new one is added.

    Raises:
        ConfigError: the data cannot be loaded, or has no length that one process can know.
    """
    settings = experiment.model_dump_json(include={"data", "model", "nodes", "unlabeled", "root"})
    if settings not in counts:
        counts[settings] = resolve_name(COUNT_SAMPLES)(experiment)
    samples = counts[settings]
    sizes = experiment.batch_size
    return max(1.0, samples / (sum(sizes) if isinstance(sizes, list) else sizes * experiment.nodes))
