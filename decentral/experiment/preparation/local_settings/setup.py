"""Applies all settings of local training to a method's optimizer, task and algorithm."""

import warnings
from copy import deepcopy
from dataclasses import replace

from decentral.config import Experiment, Optimizer
from decentral.config.order import PacedOrder
from decentral.config.resolved_methods import ResolvedMethod
from decentral.config.user_code import allow_imports
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.local_settings.batch_sizes import scale_learning_rate, set_up_batches
from decentral.experiment.preparation.local_settings.sparsity import add_sparse_steps, set_up_sparsity
from decentral.experiment.preparation.local_settings.unused_parameters import skip_unused_parameters
from decentral.experiment.preparation.local_settings.weight_matching import set_up_matching
from decentral.experiment.tasks.optimizer import (
    build_optimizer_factory,
    count_state_vectors,
    find_stepping_class,
    report_late_changes,
)
from decentral.experiment.tasks.regularizers import regularize
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim.mfac import MFAC

LARGE_BYTES = 4e9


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


def warn_of_large_history(section: Optimizer, local: TorchOptimizerFactory, task: Task, nodes: int) -> None:
    """Warn if the M-FAC optimizers of all nodes together take more than `LARGE_BYTES`.

    The limit is fixed, since the machines that will run the nodes are not known here.
    """
    if not issubclass(find_stepping_class(section)[1], MFAC):
        return
    node_bytes = count_state_vectors(local) * task.parameter_count * task.dtype.itemsize
    if nodes * node_bytes > LARGE_BYTES:
        warnings.warn(
            f"M-FAC takes {node_bytes / 1e9:.3g} GB per node and {nodes * node_bytes / 1e9:.3g} GB in total, in "
            "memory and in each checkpoint; lower `history` to reduce this",
            stacklevel=2,
        )


def check_order(task: Task, algorithm: Algorithm, method: ResolvedMethod, experiment: Experiment) -> None:
    """Raise ConfigError if the method or the data cannot follow `order`; warn if the order has little or no effect."""
    order = method.local_training.order
    if order is None or order.name == "default":
        return
    if task.data.stream is not None:
        problem = "a stream can only be read in its own order; remove order, or use a data set with a length"
        raise ConfigError(f"found {order.name}, but {problem}", order.path)
    remedy = "give this method order: default"
    part = Part(f"`order: {order.name}`", needs=Guarantee.SAMPLE_ORDER, remedy=remedy, at=order.path)
    check_parts(part, algorithm.to_part(method.stepping_algorithm.name))
    is_full_batch = all(len(shard) <= size for shard, size in zip(task.shards, task.batch_sizes, strict=True))
    if is_full_batch and order.name != "with-replacement":
        text = f"order: {order.name} has no effect: every minibatch contains all samples of its node; lower batch_size"
        warnings.warn(text, Notice, stacklevel=2)
    if not isinstance(order, PacedOrder):
        return
    # A paced order admits samples little by little, by their loss under a teacher: a briefly trained copy of the model.
    if order.teacher_steps == 0 and order.teacher_lr != PacedOrder.model_fields["teacher_lr"].default:
        raise ConfigError("found teacher_lr, which has no effect with teacher_steps: 0; remove it", order.path)
    if order.batches > experiment.rounds and experiment.duration_s is None:
        text = f"order: {order.name} uses all samples only after {order.batches} minibatches per node (order.batches)"
        warnings.warn(f"{text}, but the run has {experiment.rounds} rounds", Notice, stacklevel=2)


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
