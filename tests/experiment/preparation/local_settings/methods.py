"""Settings with which each method of the registry runs, and communicates within a few rounds."""

from collections.abc import Sequence
from typing import Any, TypeVar

from decentral.algorithms import HUB_METHODS
from decentral.config.registry import METHODS, class_of
from tests.experiment.checkpoint.runs import VARIATIONS, methods_of

T = TypeVar("T")

SIMULATED = [name for name in METHODS if name != "ddp"]
PRIVATE = ("dp-sgd", "diff2")

EIGHT_ROUNDS: dict[str, Any] = {"rounds": 8, "evaluate_every": 8, "checkpoint": {"every": 5}}
"""A method that communicates in every fourth round does so before the checkpoint of round 5, and after it."""
FOUR_ROUNDS: dict[str, Any] = {"rounds": 4, "evaluate_every": 4, "checkpoint": {"every": 2}}

OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {"noise": 0.1, "randomness": "seed"} for name in PRIVATE},
    "consensus-control": {"of": "dsgd", "target": 0.2, "relative": True},
    "fedbuff": {"buffer": 2},
    "feddf": {"steps": 2},
    "fedfix": {"every_s": 3.0},
    "monna": {"f": 0},
    "ringmaster": {"drop_after": 4},
    "robust": {"of": "dsgd", "aggregation": "geometric-median", "check_agreement": False},
    "trust-distillation": {"warmup": 2},
}


def choose_settings(name: str, **options: Any) -> dict[str, Any]:
    """Return keys of an experiment for a method with these further options."""
    kind, options = class_of(name), OPTIONS.get(name, {}) | options
    every = {"every": 2} if isinstance(default := getattr(kind, "every", 1), int) and default > 2 else {}
    settings: dict[str, Any] = {"algorithm": {"name": name, **every, **options}}
    if not options:
        settings |= next((each for each in VARIATIONS.values() if methods_of({"": each}) == {name}), {})
    settings |= {"unlabeled": 32} if name in ("feddf", "trust-distillation") else {}
    settings |= {"topology": "star"} if name in HUB_METHODS else {}
    settings |= {"clock": {"gradient_s": 1.0}} if kind.is_asynchronous else {}
    return settings | {"optimizer": {"lr": 0.05}, "diagnostics": [], "evaluate_every": 7}


def take_in_turn(name: str, choices: Sequence[T], count: int = 1) -> list[T]:
    """Return a method's share of some choices: those after the share of the method before it."""
    first = count * SIMULATED.index(name)
    return [choices[number % len(choices)] for number in range(first, first + count)]
