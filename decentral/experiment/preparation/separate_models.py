"""Checks for runs whose nodes have different architectures, or whose method never averages the nodes' models."""

import warnings

from decentral.config import Experiment, OwnCode
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm


def has_averaged_model(algorithm: Algorithm, task: Task) -> bool:
    """Whether the mean of all nodes' parameters is a model that the run trains.

    It is not if the method keeps the nodes' models separate, or if the nodes have different architectures, in which
    case `task.groups` is not empty.
    """
    return algorithm.has_averaged_model and not task.groups


def check_models(algorithm: Algorithm, task: Task, experiment: Experiment, method: ResolvedMethod) -> None:
    """Raise ConfigError if nodes have different models, but the method needs the same model on all nodes.

    `prepared_run.py` calls this before training. It also warns if the user has set diagnostics that need an averaged
    model, and the run has none. Only `predictions` can do without one: it then uses the votes of the nodes' models.
    """
    section = method.algorithm
    if task.groups and (isinstance(section, OwnCode) or not algorithm.allows_different_models):
        remedy = "set baselines: [{algorithm: alone}]" if method.baseline else "use trust-distillation, feddf or alone"
        why = "since it is a custom method" if isinstance(section, OwnCode) else "since it averages parameters"
        raise ConfigError(
            f"found {len(task.groups)} different models; {section.name} needs the same model on all nodes, {why}: "
            f"give one model, or {remedy}",
            section.path,
        )
    unmeasured = ", ".join(name for name in experiment.diagnostics if name != "predictions")
    if unmeasured and "diagnostics" in experiment.model_fields_set and not has_averaged_model(algorithm, task):
        text = f"diagnostics: {unmeasured} cannot be measured for {section.name}, which has no averaged model"
        warnings.warn(text, Notice, stacklevel=2)
