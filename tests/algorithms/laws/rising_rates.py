"""Runs whose learning rate rises, and whether that harms them."""

from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any

from decentral.errors import DivergedError
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.optim.schedules import Schedule
from tests.algorithms.laws.methods import build_settings, prepare_run

MARGIN = 1.1
"""Factor on a loss, for minibatches that meet other rates."""

JUMPS = [0] * 2 + [1] * 6 + [0] * 4 + [1] * 4 + [1e-5] * 2 + [1] * 4


def train_in_experiment(name: str, factors: Sequence[float], folder: Path, **settings: Any) -> float:
    """Return the last test loss of the worst model."""
    Schedule(tuple(factors)).save(file := folder / "factors.txt")
    optimizer = {"lr": 0.01 if name == "qg-dadam" else 0.1, "schedule": str(file)}
    settings = {"nodes": 6, "model": "linear", "rounds": len(factors), "evaluate_every": len(factors)} | settings
    evaluations: list[Evaluation] = []
    try:
        simulate(prepare_run(build_settings(name, optimizer=optimizer, **settings)), evaluations.append)
    except DivergedError:
        return inf
    return max(inf if loss is None else loss for loss in evaluations[-1].node_test_loss)


def is_harmed(train: Callable[[Sequence[float]], float], factors: Sequence[float], dsgd_loss: float) -> bool:
    loss = train(factors)
    constant_rates = [1.0] * round(sum(factors)), [fmean(factors)] * len(factors)
    return not (loss <= MARGIN * dsgd_loss or any(loss <= MARGIN * train(rates) < inf for rates in constant_rates))
