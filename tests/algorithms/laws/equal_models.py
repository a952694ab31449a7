"""Runs of a model with a layer that no step changes."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config.registry import class_of
from decentral.experiment.run import simulate
from tests.algorithms.laws.methods import build_settings, prepare_run


class Net(nn.Module):
    """A classifier of digits with a layer that it does not use; with `gain` 0, all its gradients are zeros."""

    def __init__(self, gain: float = 1.0) -> None:
        super().__init__()
        self.gain, self.unused, self.used = gain, nn.Linear(30, 10), nn.Linear(64, 10)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.gain * self.used(inputs.flatten(1))


def build_net(gain: float) -> nn.Module:
    return Net(gain)


def choose_optimizer(algorithm: Any, gain: float) -> tuple[str, dict[str, float]]:
    """Adam blows rounding noise up, and weight decay acts on every parameter that has a gradient."""
    name = algorithm if isinstance(algorithm, str) else algorithm.get("of", algorithm["name"])
    takes_adam = not class_of(name).replaces_optimizer
    return "AdamW" if takes_adam else "SGD", {"lr": 0.01, "weight_decay": 0.1 * gain}


def list_moved(first: dict[str, Tensor], models: Iterable[dict[str, Tensor]]) -> set[str]:
    """Return the layers that differ from the first model in any of the models."""
    return {key.split(".")[0] for model in models for key in first if not torch.equal(model[key], first[key])}


def train_in_experiment(name: str, gain: float, **settings: Any) -> set[str]:
    optimizer, options = choose_optimizer(build_settings(name, **settings)["algorithm"], gain)
    settings |= {"model": {"name": f"{__name__}:build_net", "gain": gain}}
    run = prepare_run(build_settings(name, **settings | {"optimizer": {"name": f"torch.optim.{optimizer}", **options}}))
    rows: list[Any] = []
    modules = simulate(run, rows.append)
    first, averaged = run.task.initial_model.state_dict(), [modules.averaged_model] if modules.averaged_model else []
    return list_moved(first, [*(module.state_dict() for module in modules.values()), *averaged])
