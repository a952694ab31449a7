"""Fits a method to the section `sparsity:`, and deploys the dense models of checkpoints."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from pydantic import TypeAdapter

from decentral.compression import Space, build_compressor
from decentral.config.resolved_methods import ResolvedMethod
from decentral.config.sparsity import DPF, SparsitySection
from decentral.errors import ConfigError, locate_at
from decentral.experiment.training.sparsity import SparseOptimizerFactory, build_rule
from decentral.experiment.training.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Layout
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.runtime.averaged_model import StateDict


def add_sparse_steps(local: TorchOptimizerFactory, method: ResolvedMethod) -> TorchOptimizerFactory:
    """Return the local optimizer with the core steps or truncations of a method's sparsity, if it has any."""
    rule = build_rule(method.local_training.sparsity)
    if rule is None or not rule.changes_updates:
        return local
    return SparseOptimizerFactory(**{field.name: getattr(local, field.name) for field in fields(local)}, rule=rule)


def set_up_sparsity(algorithm: Algorithm, task: Task, method: ResolvedMethod) -> Algorithm:
    """Return the algorithm as it runs with the task's sparsity.

    Raises:
        ConfigError: the sparsity does not fit the method or a model.
    """
    section = method.local_training.sparsity
    rule = task.sparsity
    if section is None or rule is None:
        return algorithm
    for model in task.initial_models:
        with locate_at(section.path, ValueError):
            rule.init_state({name: p for name, p in model.named_parameters() if p.requires_grad})
    if rule.changes_updates and algorithm.stepping_method.replaces_optimizer:
        raise ConfigError(
            f"found {section.name}, which works within the step of the local optimizer, and {method.algorithm.name} "
            "takes that step itself; use dpf or none for it, or a method such as dsgd",
            section.path,
        )
    if not isinstance(section, DPF):
        return algorithm
    if section.gossip == "dense" and section.consensus_step is not None:
        raise ConfigError("found consensus_step without gossip: mask; set that, or leave it out", section.path)
    if section.gossip == "dense" or (method.baseline and method.algorithm.centralized):
        return algorithm
    with locate_at((*section.path, "gossip")):
        return _mask_messages(algorithm, task, section, method.algorithm.name)


def _mask_messages(algorithm: Algorithm, task: Task, section: DPF, name: str) -> Algorithm:
    from decentral.algorithms.gossip.masked_dsgd import add_mask  # it imports numba, which few runs need

    assert isinstance(task.sparsity, DynamicPruning)
    masked = add_mask(algorithm, task.sparsity, section.consensus_step, name)
    space = Space(task.parameter_count, task.dtype, task.layout)
    sent = masked.build_compressor(space).message_bytes
    if sent >= (dense := build_compressor(masked.compression, space).message_bytes):
        raise ConfigError(
            f"found mask, whose values and indices take {sent} bytes, and the dense model {dense}; prune more, or use "
            "gossip: dense"
        )
    return masked


def deploy_saved(model: StateDict, experiment: Mapping[str, Any], layout: Layout) -> StateDict:
    """Return the deployed model of a dense one.

    Args:
        experiment: as a checkpoint's manifest has it.
        layout: tells trained parameters from buffers.
    """
    section = experiment.get("sparsity")
    if section is None or (rule := build_rule(TypeAdapter(SparsitySection).validate_python(section))) is None:
        return model
    return {**model, **rule.deploy({block.name: model[block.name] for block in layout})}
