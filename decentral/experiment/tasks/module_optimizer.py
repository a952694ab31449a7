"""The local optimizer of an experiment's real rank: a torch optimizer on the module's parameters, as in a script."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from decentral.experiment.tasks.sparsity import SparseOptimizerFactory
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.optimizer_state import match_state_strides
from decentral.interface.peer import Layout
from decentral.patches.lazy_dynamo import take_step
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.user_optimizer import UserOptimizer


class ModuleOptimizer(UserOptimizer):
    """Takes its learning rates and its rule of sparsity from the experiment, where a script has objects for them.

    Args:
        parameters: those of the module that the optimizer gets.

    Attributes:
        whole: the whole model as a vector, also once `model` is a rank's share of it.
        stored: the same optimizer in the form that checkpoints hold.
        before_update: called when the parameters have the gradients with which the optimizer is about to step.
        rounds_per_step: how many rounds make one step of the optimizer.
    """

    def __init__(self, factory: TorchOptimizerFactory, module: nn.Module, parameters: Sequence[nn.Parameter]) -> None:
        self.factory = factory
        self.optimizer = factory.constructor(parameters, **factory.options)
        self.optimizer.register_load_state_dict_post_hook(match_state_strides)
        self.whole = FlatModel(module, self.optimizer)
        super().__init__(self.optimizer, self.whole)
        self.stored = FlatOptimizer(self.optimizer, factory, self.whole.x, self.whole.parameters, self.whole.layout)
        self.before_update: Callable[[], None] = lambda: None
        self.rounds_per_step = 1
        self._round = 0
        self._may_be_unused = [block.name in factory.unused for block in self.whole.layout]

    def bind(self, x: Tensor, layout: Layout) -> Any:
        """Return this object for the node's model, and a new optimizer for another vector, such as a client's copy."""
        return super().bind(x, layout) if x is self.model.x else self.factory.bind(x, layout)

    def begin_round(self, round: int) -> None:
        self._round = round
        self.factory.begin_round(self.optimizer, round)

    def _list_optional(self, gradient: Tensor, alike: bool) -> list[bool]:  # noqa: ARG002  a probe has found them
        return self._may_be_unused

    @torch.no_grad()
    def _update(self) -> None:
        self.before_update()
        if not isinstance(self.factory, SparseOptimizerFactory):
            take_step(self.optimizer)
            return
        whole = self.whole
        weights = {block.name: parameter for block, parameter in zip(whole.layout, whole.parameters, strict=True)}
        end_update = self.factory.rule.begin_update(weights, self._round // self.rounds_per_step, self.optimizer)
        take_step(self.optimizer)
        end_update()
