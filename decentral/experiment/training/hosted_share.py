"""Hosts one rank of a node that has several, by the parts with which `decentral.wrap` does.

All ranks run the training loop. Each computes a slice of the node's minibatch, and torch's DDP averages their gradients
during the backward pass. All step the whole model, and the method of each exchanges one share of it with the other
nodes. Between two steps each rank has the whole model, so the first one alone can evaluate it.
"""

import gc
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.config.options import method_section
from decentral.errors import ConfigError
from decentral.experiment.training.ddp import explain_ddp_errors
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.module_passes import ModulePasses
from decentral.experiment.training.objective import Objective
from decentral.experiment.training.rank_states import gather_states, load_own_state, scatter_snapshot
from decentral.experiment.training.snapshot import Snapshot, capture, restore
from decentral.integrations.loop.ddp.ddp_reducer import DDPReducer
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.model.model_share import ModelShare
from decentral.integrations.loop.optimizers.user_optimizer import GradientAnswer, UserOptimizer
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.effects import Computation, LossAndGradient, RepeatedGradient
from decentral.interface.local_problem import ScaledGradient
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.peer import Peer
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import OPTIMIZER
from decentral.runtime.kept_buffers import copy_buffers, restore_buffers
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.groups.run_group import open_node_group
from decentral.runtime.launch.world import World
from decentral.runtime.multirank.divided_optimizer import DividedOptimizer
from decentral.runtime.multirank.share import NormOverParts
from decentral.runtime.node import Node
from decentral.runtime.node_building import build_node
from decentral.runtime.transport.gpu.devices import seed_generators
from decentral.seeding import derive_seed


class _ScheduledOptimizer(UserOptimizer):
    """Takes its learning rates from the experiment, where a script would have a scheduler."""

    def __init__(self, optimizer: Optimizer, model: FlatModel, factory: TorchOptimizerFactory) -> None:
        super().__init__(optimizer, model)
        self._factory = factory

    def begin_round(self, round: int) -> None:
        self._factory.begin_round(self.example, round)


class HostedShare(HostedNodes):
    """Hosts this rank's share of a node; `host_share` builds it.

    Args:
        algorithm: with the experiment's local optimizer, which the whole model gets.
        peer: of the whole node.
        groups: builds the process groups of the node's ranks.
    """

    def __init__(
        self, algorithm: Algorithm, driver: RankDriver, peer: Peer, objective: Objective, groups: GroupBuilder
    ) -> None:
        factory = algorithm.local
        assert isinstance(factory, TorchOptimizerFactory)
        ranks = driver.ranks
        trained = [parameter for parameter in objective.module.parameters() if parameter.requires_grad]
        optimizer = factory.constructor(trained, **factory.options)
        whole = FlatModel(objective.module, optimizer)
        self._whole = State(whole.x, FlatOptimizer(optimizer, factory, whole.x, trained, whole.layout))
        self._model = ModelShare(whole, ranks)
        self._local = _ScheduledOptimizer(optimizer, self._model, factory)
        self._local.gather = lambda numbers: driver.gather({peer.node: numbers})
        self._objective = objective
        self._passes = ModulePasses(objective, optimizer, ranks)
        self._groups = groups
        self._communication = DDPCommunication(method_section("ddp")(name="ddp"), (), whole.dtype, ranks.size)
        self._reducer: DDPReducer | None = None
        self._clipped: ScaledGradient | None = None
        layout = self._model.layout
        peer = replace(peer, layout=layout, written=self._model.share.written)
        peer.compute_norm = NormOverParts(layout, [1] * len(layout), ranks, whole.x.device)
        algorithm = replace(algorithm, local=self._local)
        super().__init__(algorithm, driver, {peer.node: peer}, {peer.node: objective}, self._compute_gradient)

    def _build_node(self, number: int, start: Tensor) -> Node:
        node = super()._build_node(number, start)
        node.peer.pop_scaled_gradient = lambda: self._clipped
        node.shared[OPTIMIZER] = DividedOptimizer(self._local.example, node.ranks)
        communication = self._communication
        module = self._model.module
        self._reducer = DDPReducer(
            node, communication, communication.build, module, self._groups, always=True, may_average=lambda: True
        )
        return node

    def _create_node(self, number: int, start: Tensor) -> Node:  # noqa: ARG002  the module has the initial model
        model = self._model
        node = build_node(self.algorithm, model.x, self.peers[number], self.driver)
        node.after_change = partial(model.point_together_at, node.x)  # the ranks give each other their shares
        return node

    def _compute_gradient(self, at: Tensor, computation: Computation[Any] | None = None) -> LossAndGradient:
        """Return the node's loss `()` and this rank's share `(n,)` of the gradient, at the model's share `at: (n,)`.

        Raises:
            ConfigError: the method asks for anything but the gradient of the next minibatch, or of the last one.
        """
        if computation is not None and not isinstance(computation, RepeatedGradient):
            kind = type(computation).__name__
            raise ConfigError(f"found {kind} in the method; ranks of a node compute only gradients of minibatches")
        model = self._model
        model.point_together_at(at)
        loss = self._backpropagate(is_repeated=computation is not None).reshape(1).div(self.ranks.size)
        self.ranks.sum_(loss)
        clipped = self._passes.clip_gradients()
        self._clipped = clipped if self._objective.keeps_clipped else None
        gradient = at.new_zeros(()).expand_as(at)  # stands for the parameters' `grad`, with which the optimizer steps
        if self.algorithm.reads_gradient:
            gradient = torch.empty_like(at)
            model.write_gradient(gradient)
        self._local.answer = GradientAnswer(gradient, gradient._version, False, None, None)
        return LossAndGradient(loss[0], gradient)

    def _backpropagate(self, *, is_repeated: bool) -> Tensor:
        """Give the parameters the gradients of the node's minibatch, and return this rank's loss `()`."""
        reducer = self._reducer
        assert reducer is not None
        module = self._model.module
        inputs, targets, seed = self._objective.get_last_batch() if is_repeated else self._objective.next_batch()
        statistics = copy_buffers(module) if is_repeated else {}
        self._local.example.zero_grad()
        seed_generators(self._model.x.device, derive_seed(seed, self.ranks.index, "forward of a rank"))
        who = f"node {self.driver.hosted_nodes[0]} lost one of its ranks"
        with explain_ddp_errors(who, self._communication.averager, self.ranks.before_failure):
            reducer.see_forward(may_be_last=True)
            loss = self._passes.backpropagate(module, inputs, targets)
            reducer.finish()
            reducer.end_step()
        if statistics:
            restore_buffers(module, statistics)
        return loss

    def read_model(self, node: Node) -> Tensor:  # noqa: ARG002
        return self._whole.x

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return the whole model times the first rank's weight, and that weight; None if the method has no weights.

        Raises:
            ConfigError: the method's summand of the averaged model is no multiple of its model.
        """
        weighted = super().weigh_model(node)
        if weighted is None:
            return None
        summand, weight = weighted
        if summand is not node.x and not torch.allclose(summand, node.x * weight, equal_nan=True):
            raise ConfigError("found a `weighted_model` that is no multiple of the model; leave ranks_per_node out")
        return self._whole.x if weight == 1 else self._whole.x * weight, weight

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        """Return a snapshot of the whole model and its optimizer; the first rank's has each rank's other state too."""
        states = gather_states(node)
        snapshot = capture(
            self._whole, self._objective, round, seconds, self.driver.bytes_sent[node.peer.node], progress
        )
        return replace(snapshot, tensors=snapshot.tensors | states)

    def share_snapshots(self, saved: Mapping[int, Snapshot] | None) -> Mapping[int, Snapshot] | None:
        (number,) = self.peers
        snapshot = scatter_snapshot(self.ranks, saved[number] if saved else None)
        return None if snapshot is None else {number: snapshot}

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        restore(snapshot, replace(node.state, x=self._whole.x, local=self._whole.local), self._objective)
        node.x.copy_(self._whole.x[self._model.share.part])
        self._model.point_at(node.x)
        load_own_state(node, snapshot)

    def close(self) -> None:
        """Release DDP, which must end before its process group."""
        if self._reducer is not None:
            self._reducer.close()
        self._reducer = None
        gc.collect()


@contextmanager
def host_share(
    world: World, epoch: int, algorithm: Algorithm, driver: RankDriver, peer: Peer, objective: Objective
) -> Iterator[HostedShare]:
    """Yield this rank's share of a node, in the run `epoch`. All ranks of the node enter together."""
    with (
        open_node_group(world, epoch) as groups,
        closing(HostedShare(algorithm, driver, peer, objective, groups)) as hosted,
    ):
        yield hosted
