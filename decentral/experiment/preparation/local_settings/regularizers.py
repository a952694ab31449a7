"""Checks before a run that the experiment's `regularizers` fit the method, the batch sizes and the models."""

from copy import deepcopy

from decentral.errors import ConfigError
from decentral.experiment.tasks.regularizers import regularize
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm


def check_regularizers(task: Task, algorithm: Algorithm, name: str) -> None:
    """Raise ConfigError if a regularizer does not fit the method or the task; `name` names the method in errors."""
    for section in task.local_training.regularizers or ():
        if algorithm.is_private:
            raise ConfigError(
                f"found {section.name} with {name}, which uses only clipped per-sample gradients; set regularizers: "
                "none for it",
                section.path,
            )
        if section.name == "ghost-noise" and min(task.batch_sizes) == 1:
            raise ConfigError("found batch_size: 1; ghost-noise needs at least 2 samples to draw from", section.path)
        for model in task.initial_models:
            regularize(deepcopy(model), model, [section])  # a trial on a copy, which raises if the model does not fit
