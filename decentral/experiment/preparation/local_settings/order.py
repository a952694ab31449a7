"""Checks the key `order`, the order in which a node draws its samples, against the method and the data."""

import warnings

from decentral.config import Experiment
from decentral.config.order import PacedOrder
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Part, check_parts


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
