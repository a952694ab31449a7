"""Applies the section `sparsity:` to a method's optimizer and messages, and to models exported from checkpoints.

Nodes keep and save dense weights. The deployed model is the sparse, narrow or low-rank model that is made from them.
"""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from pydantic import TypeAdapter

from decentral.compression import Space, build_compressor
from decentral.config.resolved_methods import ResolvedMethod
from decentral.config.sparsity import DPF, SparsitySection
from decentral.errors import ConfigError, locate_at
from decentral.experiment.tasks.sparsity import SparseOptimizerFactory, build_rule
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Layout
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.runtime.averaged_model import StateDict


def add_sparse_steps(local: TorchOptimizerFactory, method: ResolvedMethod) -> TorchOptimizerFactory:
    """Return the optimizer factory, wrapped if the method's sparsity changes updates, as cores and low ranks do."""
    rule = build_rule(method.local_training.sparsity)
    if rule is None or not rule.changes_updates:
        return local
    return SparseOptimizerFactory(**{field.name: getattr(local, field.name) for field in fields(local)}, rule=rule)


def set_up_sparsity(algorithm: Algorithm, task: Task, method: ResolvedMethod) -> Algorithm:
    """Check the task's sparsity, and return the algorithm; with `gossip: mask`, a form that sends sparse messages.

    Raises:
        ConfigError: the sparsity does not fit the method or a model.
    """
    section = method.local_training.sparsity
    rule = task.sparsity
    if section is None or rule is None:
        return algorithm
    for model in task.initial_models:
        with locate_at(section.path, ValueError):
            trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
            rule.init_state(trained)  # a trial, which raises if the model does not fit
    if rule.changes_updates and algorithm.stepping_method.replaces_optimizer:
        raise ConfigError(
            f"found {section.name}, which works inside the local optimizer's step, but {method.algorithm.name} "
            "replaces that step; use dpf or none for it, or a method such as dsgd",
            section.path,
        )
    if not isinstance(section, DPF):
        return algorithm
    if section.gossip == "dense" and section.consensus_step is not None:
        raise ConfigError(
            "found consensus_step without gossip: mask; set gossip: mask, or remove consensus_step", section.path
        )
    if section.gossip == "dense" or (method.baseline and method.algorithm.centralized):
        return algorithm
    with locate_at((*section.path, "gossip")):
        return _mask_messages(algorithm, task, section, method.algorithm.name)


def _mask_messages(algorithm: Algorithm, task: Task, section: DPF, name: str) -> Algorithm:
    """Return the algorithm that sends only unpruned weights; raise ConfigError if that would save no bytes."""
    from decentral.algorithms.gossip.masked_dsgd import add_mask  # it imports numba, which few runs need

    assert isinstance(task.sparsity, DynamicPruning)
    masked = add_mask(algorithm, task.sparsity, section.consensus_step, name)
    space = Space(task.parameter_count, task.dtype, task.layout)
    masked_bytes = masked.build_compressor(space).message_bytes
    dense_bytes = build_compressor(masked.compression, space).message_bytes
    if masked_bytes >= dense_bytes:
        raise ConfigError(
            f"found mask, whose values and indices take {masked_bytes} bytes, while the dense model takes "
            f"{dense_bytes}; prune more, or use gossip: dense"
        )
    return masked


def deploy_saved(model: StateDict, experiment: Mapping[str, Any], layout: Layout) -> StateDict:
    """Return the deployed model for the dense weights of a checkpoint; `model` itself if the run had no sparsity.

    Args:
        experiment: the experiment's settings, as the checkpoint's manifest stores them.
        layout: lists the trained parameters; the other entries of `model`, such as buffers, stay as they are.
    """
    section = experiment.get("sparsity")
    if section is None:
        return model
    rule = build_rule(TypeAdapter(SparsitySection).validate_python(section))
    if rule is None:
        return model
    return {**model, **rule.deploy({block.name: model[block.name] for block in layout})}
