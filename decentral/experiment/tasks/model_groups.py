"""Builds the initial models of an experiment, and groups the nodes by their model.

There is one group unless the experiment's `model` is a list of different models.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from decentral.config import Experiment, Linear, Logistic, Model, OwnCode, Pretrained
from decentral.data.dataset import Data
from decentral.errors import ConfigError
from decentral.experiment.tasks import models
from decentral.experiment.tasks.metric import Metric
from decentral.experiment.tasks.model_check import check_model
from decentral.experiment.tasks.pass_size import choose_pass_size
from decentral.experiment.tasks.scoring import check_metric
from decentral.interface.local_problem import copy_for_evaluation
from decentral.interface.sample_weights import MAX_PASS_SIZE


@dataclass(frozen=True, eq=False)
class ModelGroup:
    """A model of the experiment, and the nodes that train it."""

    nodes: tuple[int, ...]  # ascending
    initial_model: nn.Module
    data: Data  # with the loss that takes this model's outputs
    pass_size: int  # samples in a forward pass outside training


def build_model_groups(
    experiment: Experiment, data: Data, seed: int, metric: Metric | None, batch_sizes: Sequence[int]
) -> tuple[ModelGroup, ...]:
    """Build each distinct model of an experiment, and test it on a few samples; the largest comes first.

    Raises:
        ConfigError: the models cannot be divided among the nodes, or a model does not fit the data or the metric.
    """
    groups = []
    dtype = getattr(torch, experiment.dtype)
    for section, nodes in deal_models(experiment):
        module = models.build_model(section, data.sample_shape, data.outputs, seed, dtype, experiment.folder, data)
        if data.input_format is not None:
            names = data.input_format.inputs
            if len(names) > 1 and not isinstance(section, OwnCode | Pretrained):
                problem = f"found samples with {', '.join(names)}, and model {section.name} takes one tensor"
                raise ConfigError(f"{problem}; use a pretrained model, or one of your own", section.path)
            data.input_format.attach(module)
        adapted = check_model(module, section, data, experiment)
        batch_size = min(batch_sizes[node] for node in nodes)
        pass_size = choose_pass_size(module, data.test_inputs[:1], batch_size)
        if isinstance(section, Linear | Logistic):  # whose passes take no more memory than their samples
            pass_size = max(pass_size, MAX_PASS_SIZE)
        if metric is not None and metric.needs_outputs:
            check_metric(metric, copy_for_evaluation(module), adapted, pass_size)
        groups.append(ModelGroup(tuple(nodes), module, adapted, pass_size))
    return tuple(sorted(groups, key=lambda group: -count_parameters(group.initial_model)))


def count_parameters(module: nn.Module) -> int:
    """Count the trainable parameters."""
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)


def deal_models(experiment: Experiment) -> list[tuple[Model, list[int]]]:
    """Return each distinct model with its nodes; the entries of a list get equal blocks of consecutive nodes."""
    sections = experiment.model if isinstance(experiment.model, list) else [experiment.model]
    block_size, remainder = divmod(experiment.nodes, len(sections))
    if remainder:
        raise ConfigError(
            f"found {len(sections)} models for {experiment.nodes} nodes; required: one for each node, or one for each "
            "of several equally large groups of nodes; repeat a model to give it more nodes",
            ("model",),
        )
    by_settings: dict[str, tuple[Model, list[int]]] = {}
    for index, section in enumerate(sections):
        settings = json.dumps(section.model_dump(mode="json"), sort_keys=True)
        _, nodes = by_settings.setdefault(settings, (section, []))
        nodes.extend(range(index * block_size, (index + 1) * block_size))
    return list(by_settings.values())
