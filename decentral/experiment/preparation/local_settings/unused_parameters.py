"""Finds the parameters that the loss does not depend on, so that the local optimizer leaves them alone.

In plain PyTorch their `grad` is None, and optimizers skip them. In a flat gradient they have zeros, so weight decay
would shrink them.
"""

from copy import deepcopy
from dataclasses import replace

import torch
from torch import nn

from decentral.data.dataset import Data
from decentral.experiment.tasks.probes import RefusedProbeError, probing
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.seeding import GLOBAL_GENERATOR_LOCK


def skip_unused_parameters(algorithm: Algorithm, task: Task) -> Algorithm:
    """Return the algorithm with a local optimizer that skips parameters without a gradient, as torch's do.

    This is called before training, and tries one backward pass on a copy of each model. The parameters that get no
    gradient there are not frozen: the optimizer skips one of them only in steps in which its gradient is all zeros.
    """
    # Under torch's DDP the optimizer reads the parameters' own gradients, and not a flat vector.
    if algorithm.needs_real_processes or not isinstance(algorithm.local, TorchOptimizerFactory):
        return algorithm
    models = [(group.initial_model, group.data) for group in task.groups] or [(task.initial_model, task.data)]
    unused = frozenset(name for module, data in models for name in _list_unused_parameters(module, data))
    return replace(algorithm, local=replace(algorithm.local, unused=unused)) if unused else algorithm


def _list_unused_parameters(module: nn.Module, data: Data) -> list[str]:
    """Return the names of the trained parameters that get no gradient from the first two training samples.

    The list is empty if the forward or backward pass fails.
    """
    inputs = data.train_inputs[:2]
    targets = data.train_targets[:2]
    module = deepcopy(module)
    module.zero_grad()
    with GLOBAL_GENERATOR_LOCK, torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.default_generator.manual_seed(0)  # a model may draw which layers it skips; all ranks must agree
        try:
            with probing():
                data.loss(module(inputs), targets).backward()  # type: ignore[no-untyped-call]
        except RefusedProbeError:  # a model may need more samples; training reports any other failure
            return []
    return [name for name, parameter in module.named_parameters() if parameter.requires_grad and parameter.grad is None]
