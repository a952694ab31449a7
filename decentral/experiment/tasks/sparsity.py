"""Applies an experiment's `sparsity` to a node's flat vector.

The rules in `decentral.nn` work on named weights. This module applies a rule to the parameters with which gradients are
computed, to the steps of the local optimizer, and to the deployed model: the sparse, narrow or low-rank model that is
made from the dense weights.
"""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from decentral.config.sparsity import SparsitySection
from decentral.errors import locate_at
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.peer import Layout, split_vector
from decentral.interface.resets import PeriodicPruning
from decentral.nn.core_subnetwork import CoreSubnetwork
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.nn.rank_pruning import RankPruning
from decentral.nn.sparsity import Sparsity, Weights

RULES: dict[str, type[Sparsity]] = {"dpf": DynamicPruning, "core": CoreSubnetwork, "trp": RankPruning}


def build_rule(section: SparsitySection | None) -> Sparsity | None:
    """Build the rule that an experiment's `sparsity` section describes; None for a dense model.

    Raises:
        ConfigError: options exclude each other.
    """
    if section is None or section.name == "none":
        return None
    with locate_at(section.path, ValueError):
        return RULES[section.name](**section.model_dump(exclude={"name", "gossip", "consensus_step"}))


def deploy_vector(rule: Sparsity, x: Tensor, layout: Layout) -> Tensor:
    """Return the deployed model `(d,)` of the dense weights `x: (d,)`, without changing `x`."""
    return _replace_blocks(x, layout, rule.deploy(split_vector(x, layout)))


class NodeSparsity:
    """A sparsity rule together with one node's state of that rule, such as its masks.

    Args:
        x: `(d,)`, the node's initial model.

    Attributes:
        state: the rule's tensors for this node, which checkpoints keep.
    """

    def __init__(self, rule: Sparsity, x: Tensor, layout: Layout) -> None:
        self.rule = rule
        self._layout = layout
        self.state = rule.init_state(split_vector(x, layout))

    def plan_pruning(self, x: Tensor) -> PeriodicPruning | None:
        """Return when the rule prunes which parameters of the model `x: (d,)`; None if that stays dense."""
        if self.rule.prunes_every is None:
            return None
        names = self.rule.select_names(split_vector(x, self._layout))
        return PeriodicPruning([block.name in names for block in self._layout], self.rule.prunes_every)

    def substitute(self, x: Tensor, step: int) -> Tensor:
        """Return the parameters `(d,)` with which a step computes in place of `x: (d,)`."""
        return _replace_blocks(x, self._layout, self.rule.substitute(split_vector(x, self._layout), step, self.state))


@dataclass(frozen=True, kw_only=True)
class SparseOptimizerFactory(TorchOptimizerFactory):
    """Creates local optimizers whose steps follow a sparsity rule."""

    rule: Sparsity

    def bind(self, x: Tensor, layout: Layout) -> FlatOptimizer:
        plain = super().bind(x, layout)
        return _SparseOptimizer(plain.optimizer, self, x, plain.parameters, layout)


class _SparseOptimizer(FlatOptimizer):
    """A local optimizer that lets the sparsity rule act before and after each step."""

    factory: SparseOptimizerFactory
    _round = 0

    @cached_property
    def _weights(self) -> Weights:
        return {block.name: parameter for block, parameter in zip(self.layout, self.parameters, strict=True)}

    def begin_round(self, round: int) -> None:
        super().begin_round(round)
        self._round = round

    @torch.no_grad()
    def step(self, gradient: Tensor, *, alike: bool = False) -> None:
        if self.x.is_meta:  # a dry run has no values to update
            return
        self._point_at(gradient)
        end_update = self.factory.rule.begin_update(self._weights, self._round, self.optimizer)
        super().step(gradient, alike=alike)
        end_update()


def _replace_blocks(x: Tensor, layout: Layout, values: Weights) -> Tensor:
    """Return a copy of `x: (d,)` with the parameters named in `values` replaced; `x` itself if `values` is empty."""
    return torch.cat([values.get(block.name, block.of(x)).flatten() for block in layout]) if values else x
