"""Gives the task that all methods share the local training of one of them."""

from copy import deepcopy
from dataclasses import replace

from decentral.algorithms.private.private_method import PrivateMethod
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.training.regularizers import regularize
from decentral.training.task import Task


def add_local_training(task: Task, method: ResolvedMethod) -> Task:
    """Return the task with a method's local training in place of its own."""
    return task if task.local_training == method.local_training else replace(task, local_training=method.local_training)


def check_local_training(task: Task, algorithm: Algorithm | None, method: ResolvedMethod) -> None:
    """Raise ConfigError if the local training does not fit the method, which is None for DDP, or the task."""
    _check_regularizers(task, algorithm, method.algorithm.name)


def _check_regularizers(task: Task, algorithm: Algorithm | None, name: str) -> None:
    for section in task.local_training.regularizers or ():
        if isinstance(algorithm, PrivateMethod):
            raise ConfigError(
                f"found {section.name} with {name}, which steps by the clipped gradients of single samples alone; "
                "set regularizers: none for it",
                section.path,
            )
        if section.name == "ghost-noise" and min(task.batch_sizes) == 1:
            raise ConfigError("found batch_size: 1; ghost-noise needs at least 2 samples to draw from", section.path)
        for model in task.initial_models:
            regularize(deepcopy(model), model, [section])
