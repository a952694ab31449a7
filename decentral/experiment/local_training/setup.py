"""Applies all settings of local training to a method's optimizer, task and algorithm."""

from dataclasses import replace

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod
from decentral.experiment.local_training.batch_sizes import scale_learning_rate, set_up_batches
from decentral.experiment.local_training.optimizer_memory import warn_of_large_history
from decentral.experiment.local_training.order import check_order
from decentral.experiment.local_training.regularizers import check_regularizers
from decentral.experiment.local_training.sparsity import add_sparse_steps, set_up_sparsity
from decentral.experiment.local_training.unused_parameters import skip_unused_parameters
from decentral.experiment.local_training.weight_matching import set_up_matching
from decentral.experiment.training.optimizer import (
    build_optimizer_factory,
    report_late_changes,
    warn_of_default_learning_rate,
)
from decentral.experiment.training.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory


def build_local_optimizer(method: ResolvedMethod, experiment: Experiment) -> TorchOptimizerFactory:
    """Build a method's optimizer, with the rate of its batch size and the steps of its sparsity."""
    local = scale_learning_rate(build_optimizer_factory(method.optimizer, experiment.rounds), method, experiment)
    if experiment.duration_s is None:
        report_late_changes(method.optimizer, experiment.rounds)
    if experiment.tune is None:  # tuning replaces all learning rates
        warn_of_default_learning_rate(method.optimizer)
    return add_sparse_steps(local, method)


def set_up_local_training(
    task: Task,
    algorithm: Algorithm,
    local: TorchOptimizerFactory,
    method: ResolvedMethod,
    experiment: Experiment,
) -> tuple[Task, Algorithm]:
    """Return task and algorithm with a method's local training.

    Args:
        task: may have the local training of another method.
        algorithm: bound to its graph.

    Raises:
        ConfigError: a setting does not fit the method, the data, the model or another setting.
    """
    if task.local_training != method.local_training:  # a new task computes its fingerprint anew
        task = replace(task, local_training=method.local_training)
    warn_of_large_history(method.optimizer, local, task, experiment.nodes)
    check_order(task, algorithm, method, experiment)
    check_regularizers(task, algorithm, method.algorithm.name)
    algorithm = set_up_matching(set_up_sparsity(algorithm, task, method), task, method.algorithm.name)
    algorithm = skip_unused_parameters(algorithm, task)
    return set_up_batches(task, algorithm, method), algorithm  # last, since it tries the model with all the rest
