"""Gives the task that all methods share the local training of one of them."""

from dataclasses import replace

from decentral.config.resolved_methods import ResolvedMethod
from decentral.training.task import Task


def add_local_training(task: Task, method: ResolvedMethod) -> Task:
    """Return the task with a method's local training in place of its own."""
    return task if task.local_training == method.local_training else replace(task, local_training=method.local_training)
