"""Checks `adaptive_batch` and `optimizer.batch_scaling` against a method and its task, and applies them."""

import warnings
from dataclasses import replace
from statistics import fmean

from decentral.config import Experiment
from decentral.config.batch_sizes import BatchScaling, DiveBatch, GrowingBatch
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.adaptive_batches import BatchPolicy
from decentral.experiment.tasks.optimizer import find_stepping_class
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim.batch_scaling import compute_lr_factor, find_scaling_rule
from decentral.optim.sample_gradients import sum_sample_gradients


def scale_learning_rate(
    local: TorchOptimizerFactory, method: ResolvedMethod, experiment: Experiment
) -> TorchOptimizerFactory:
    """Apply `optimizer.batch_scaling`: scale the learning rate for the nodes' mean `batch_size`, and tell the user.

    Raises:
        ConfigError: there is no scaling rule for the optimizer, or neither a reference size nor `adaptive_batch`.
    """
    if (section := method.optimizer.batch_scaling) is None:
        return local
    grows = isinstance(method.local_training.adaptive_batch, GrowingBatch)
    # A method with `adaptive_batch: none` passes this check, so that it can share the experiment's optimizer section.
    if section.reference is None and method.local_training.adaptive_batch is None:
        raise ConfigError(
            "found neither a reference nor adaptive_batch, so the learning rate cannot be scaled; give the batch size "
            "to which lr applies, such as {reference: 32}",
            section.path,
        )
    size = fmean(experiment.batch_size) if isinstance(experiment.batch_size, list) else experiment.batch_size
    rule = _select_rule(section, method)
    reference = section.reference or size
    factor = compute_lr_factor(rule, size, reference)
    formula = f"{'sqrt' if rule == 'sqrt' else ''}(batch size / {reference:g})"
    when = " at first" if grows else ""
    text = f"{method.label}: the learning rate is lr * {formula}, which is lr * {factor:.4g}{when}"
    warnings.warn(text, Notice, stacklevel=2)
    return replace(local, options={**local.options, "lr": local.options["lr"] * factor})


def _select_rule(section: BatchScaling, method: ResolvedMethod) -> str:
    """Return the scaling rule, `linear` or `sqrt`; for `auto`, the rule that suits the method's optimizer."""
    if section.name != "auto":
        return section.name
    if method.has_own_adam:
        return "sqrt"
    if rule := find_scaling_rule(find_stepping_class(method.optimizer)[1]):
        return rule
    raise ConfigError(
        f"found auto; no scaling rule is known for {method.optimizer.name}: give linear or sqrt", section.path
    )


def set_up_batches(task: Task, algorithm: Algorithm, method: ResolvedMethod) -> Task:
    """Return the task with the method's `BatchPolicy`; `algorithm` must already be bound to its graph.

    Raises:
        ConfigError: the sections do not suit the method, the data or the model.
    """
    section = method.local_training.adaptive_batch
    scaling = method.optimizer.batch_scaling
    policy = None
    if scaling is not None and scaling.reference is not None:
        _check_fixed_size(scaling, task, algorithm, method.algorithm.name)
    if isinstance(section, GrowingBatch):
        policy = BatchPolicy(section, _select_rule(scaling, method) if scaling else None)
        _check_method(section, algorithm, method.algorithm.name)
        _check_task(section, policy, task)
        if scaling is not None:
            _check_changing_rate(scaling, section, algorithm, method)
    elif section is not None and Guarantee.BATCH_GROWTH in algorithm.to_part("").guarantees:
        policy = BatchPolicy(section)
    return task if policy == task.batch_policy else replace(task, batch_policy=policy)


def _check_fixed_size(section: BatchScaling, task: Task, algorithm: Algorithm, name: str) -> None:
    """Refuse to scale the learning rate for a `batch_size` that the steps do not really use."""
    if algorithm.takes_all_samples:
        raise ConfigError(
            f"{name} takes all samples in every step, regardless of batch_size; remove batch_scaling", section.path
        )
    if task.data.stream is not None:
        return
    largest_shard = max(map(len, task.shards))
    if largest_shard < max(task.batch_sizes):
        raise ConfigError(
            f"found batch_size {max(task.batch_sizes)}, and no node has more than {largest_shard} samples, so the "
            "learning rate would be too large; lower batch_size",
            section.path,
        )


def _check_method(section: GrowingBatch, algorithm: Algorithm, name: str) -> None:
    """Refuse a method that cannot work with growing batches, or with `agree_every` if that is set."""
    method = algorithm.to_part(name)
    remedy = "give it adaptive_batch: none"
    check_parts(Part("adaptive_batch", needs=Guarantee.BATCH_GROWTH, remedy=remedy, at=section.path), method)
    if section.agree_every:
        remedy = "remove agree_every, so that each node chooses its own batch size"
        at = (*section.path, "agree_every")
        check_parts(Part("agree_every", needs=Guarantee.SIZE_AGREEMENT, remedy=remedy, at=at), method)


def _check_task(section: GrowingBatch, policy: BatchPolicy, task: Task) -> None:
    """Refuse sizes and data with which batches cannot grow, and models without gradients of single samples."""
    sizes = task.batch_sizes
    required = max(*sizes, 2 * min(sizes))
    if section.max_size < required:
        raise ConfigError(
            f"found max_size {section.max_size}; batches grow in multiples of batch_size: give {required} or more",
            section.path,
        )
    if all(policy.find_max_size(size, task.count_samples(node)) == size for node, size in enumerate(sizes)):
        raise ConfigError(
            "no node has enough samples for two batches, so no batch can grow; lower batch_size", section.path
        )
    if section.agree_every and len(set(sizes)) > 1:
        raise ConfigError(
            "found different batch sizes; with agree_every all nodes must start with the same size, so give one number",
            ("batch_size",),
        )
    if isinstance(section, DiveBatch) and section.samples is None and task.data.stream is not None:
        raise ConfigError(
            "found a stream, whose epoch has no known length; give the length, such as samples: 1000", section.path
        )
    # The controllers need the gradients of single samples: try that on two samples, at one node of each model.
    trial_task = replace(task, device_name="cpu", batch_sizes=(2,) * len(sizes), batch_policy=None)
    first_nodes = [group.nodes[0] for group in task.groups if not task.data.is_local]
    for node in first_nodes or task.held_nodes[:1]:
        objective = trial_task.build_objective(node)
        sum_sample_gradients(objective.module, objective.loss, *objective.batches.next())


def _check_changing_rate(
    scaling: BatchScaling, section: GrowingBatch, algorithm: Algorithm, method: ResolvedMethod
) -> None:
    """Check that the method allows learning rates that follow growing batches; warn if the nodes' rates may differ."""
    name = method.stepping_algorithm.name
    remedy = "remove batch_scaling or adaptive_batch"
    part = Part("batch_scaling with adaptive_batch", needs=Guarantee.OWN_RATES, remedy=remedy, at=scaling.path)
    check_parts(part, algorithm.to_part(name))
    if section.agree_every or not algorithm.communicates:
        return
    if algorithm.takes_common_steps:
        reason = "must take the same step, but their batch sizes differ"
        raise ConfigError(f"nodes of {name} {reason}; give adaptive_batch an agree_every, such as 10", scaling.path)
    text = f"{method.label}: nodes with larger batches take longer steps, so their samples weigh more in the result"
    warnings.warn(text, Notice, stacklevel=2)


def report_first_size(task: Task) -> None:
    """Tell the user that measured step times hold only for the initial batch size, if batches grow."""
    if isinstance(task.local_training.adaptive_batch, GrowingBatch):
        text = "step times apply to the initial batch size, and exclude the measurements of adaptive_batch"
        warnings.warn(text, Notice, stacklevel=1)
