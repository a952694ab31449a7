"""Finds out before training whether a checkpoint can hold a run's whole state.

Built-in methods and optimizers have tests for that. Others are tried for a few steps, since much of a state exists only
after the first.
"""

import torch

from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.tasks.objective import flat_parameters
from decentral.runtime.planning.method_trial import MAX_NUMBERS
from decentral.runtime.state_serialization import pack

STEPS = 2


def find_unsaveable_state(prepared: PreparedRun) -> str | None:
    """Return which part of a run's state no checkpoint can hold; None if there is none, or the model is too large."""
    factory = prepared.optimizer_factory
    task = prepared.task
    package = getattr(factory.constructor, "__module__", "").partition(".")[0]
    if prepared.unsaveable or package in ("torch", "decentral") or task.parameter_count > MAX_NUMBERS:
        return prepared.unsaveable
    x = flat_parameters(task.initial_model).clone()
    with torch.random.fork_rng(devices=[]):
        optimizer = factory.bind(x, task.layout)
        for _ in range(STEPS):
            optimizer.step(torch.randn_like(x))
    try:
        pack(optimizer, "state.local", x.device)
    except ConfigError as error:
        return str(error)
    return None


def refuse_unsaveable(problem: object) -> ConfigError:
    """Return the error for a run that is to write checkpoints, which cannot hold its state."""
    remedy = "to train without checkpoints, set checkpoint: {interval_s: null}"
    return ConfigError(f"{problem}; {remedy}", ("checkpoint",))
