"""Applies all settings of local training to a method's optimizer, task and algorithm."""

from dataclasses import replace

from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod
from decentral.config.user_code import allow_imports
from decentral.experiment.preparation.local_settings.batch_sizes import scale_learning_rate, set_up_batches
from decentral.experiment.preparation.local_settings.optimizer_memory import warn_of_large_history
from decentral.experiment.preparation.local_settings.order import check_order
from decentral.experiment.preparation.local_settings.regularizers import check_regularizers
from decentral.experiment.preparation.local_settings.sparsity import add_sparse_steps, set_up_sparsity
from decentral.experiment.preparation.local_settings.unused_parameters import skip_unused_parameters
from decentral.experiment.preparation.local_settings.weight_matching import set_up_matching
from decentral.experiment.tasks.optimizer import build_optimizer_factory, report_late_changes
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory


def build_local_optimizer(method: ResolvedMethod, experiment: Experiment) -> TorchOptimizerFactory:
    """Build a method's optimizer factory, with the learning rate scaled for the batch size and with sparse steps."""
    allow_imports(experiment.folder)
    local = scale_learning_rate(build_optimizer_factory(method.optimizer, experiment.rounds), method, experiment)
    if experiment.duration_s is None:
        report_late_changes(method.optimizer, experiment.rounds)
    return add_sparse_steps(local, method)


def set_up_local_training(
    task: Task,
    algorithm: Algorithm,
    local: TorchOptimizerFactory,
    method: ResolvedMethod,
    experiment: Experiment,
) -> tuple[Task, Algorithm]:
    """Check a method's settings of local training, and return the task and the algorithm with them applied.

    Args:
        task: may still have the settings of another method, which are replaced.
        algorithm: must already be bound to its graph.
        local: the result of `build_local_optimizer`.

    Raises:
        ConfigError: a setting does not fit the method, the data, the model or another setting.
    """
    if task.local_training != method.local_training:  # a new task computes its fingerprint anew
        task = replace(task, local_training=method.local_training)
    warn_of_large_history(method.optimizer, local, task, experiment.nodes)
    check_order(task, algorithm, method, experiment)
    check_regularizers(task, algorithm, method.algorithm.name)
    algorithm = set_up_sparsity(algorithm, task, method)
    algorithm = set_up_matching(algorithm, task, method.algorithm.name)
    algorithm = skip_unused_parameters(algorithm, task)
    task = set_up_batches(task, algorithm, method)  # last, since it tries the model with all other settings applied
    return task, algorithm
