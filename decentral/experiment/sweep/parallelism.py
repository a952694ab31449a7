"""Finds the keys of a sweep that change how many samples are computed in parallel: the batch size, or a delay.

A sweep with such a key estimates the gradient noise, and its report has the curves of `report/saturation.py`. Settings
are given by dotted key, as `flatten_record` of `results/pooling.py` returns them.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import combinations
from typing import Any, NamedTuple

from decentral.experiment.sweep.swept_values import SCALING

Settings = Mapping[str, Any]
_PROBLEM_KEYS = ("nodes", "data", "partition", "model", "topology", "target", "metric")


class Parallelism(NamedTuple):
    """The two ways in which a run computes more samples in parallel."""

    batch_size: int  # of all nodes together
    delay: int

    @property
    def samples(self) -> int:
        """The number of samples that are computed in parallel."""
        return self.batch_size * (self.delay + 1)


def find_parallel_keys(runs: Iterable[tuple[Settings, Settings]]) -> set[str]:
    """Return the swept keys that change the batch size or the delay of gradients between two runs of one problem.

    Args:
        runs: for each run, the values of the swept keys and all its settings.
    """
    comparable = [
        (values, read_problem(settings), read_parallelism(settings))
        for values, settings in runs
        if is_comparable(settings)
    ]
    keys = set()
    for (values, problem, size), (other_values, other_problem, other_size) in combinations(comparable, 2):
        differing = [key for key, value in values.items() if other_values[key] != value]
        if len(differing) == 1 and size != other_size and problem == other_problem:
            keys.add(differing[0])
    return keys - {SCALING}


def name_curves(values: Settings, settings: Settings, parallel_keys: Collection[str]) -> str:
    """Return a text that is the same for the runs of one set of curves, which share their gradient noise."""
    others = [value for key, value in values.items() if key not in parallel_keys]
    return repr([others, read_problem(settings)])


def is_comparable(settings: Settings) -> bool:
    """Return whether a run has a target, one batch size, and no random delays."""
    has_target = "target" in settings or "metric.target" in settings
    return has_target and isinstance(settings.get("batch_size"), int) and not settings.get("algorithm.histogram")


def read_problem(settings: Settings) -> dict[str, Any]:
    """Return the settings that all runs of a curve must share."""
    keys = sorted(key for key in settings if key == "algorithm.name" or key.partition(".")[0] in _PROBLEM_KEYS)
    return {key: settings[key] for key in keys}


def read_parallelism(settings: Settings) -> Parallelism:
    """Read a run's batch size, and its delay if that is one of gradients; other delays overlap no computation."""
    has_late_gradients = (settings.get("algorithm.name"), settings.get("algorithm.of")) == ("delayed-dsgd", "gradients")
    delay = settings.get("algorithm.delay", 1) if has_late_gradients else 0
    return Parallelism(settings["batch_size"] * settings["nodes"], delay)
