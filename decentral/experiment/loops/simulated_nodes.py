"""Hosts all nodes of a simulation, whose driver answers the requests of their steps."""

import gc
from collections.abc import Mapping
from dataclasses import dataclass, replace

from torch import Tensor

from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.tasks.joint_gradients import JointGradients
from decentral.interface.absence import NO_LOSS
from decentral.interface.alignment import clone_vector
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.runtime.drivers.driver import Simulator
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.drivers.stacks import allocate_rows
from decentral.runtime.node import Node
from decentral.runtime.node_building import build_node


class SimulatedNodes(HostedNodes):
    """Builds and steps the nodes of a `Simulator`. `HostedNodes` documents the methods."""

    def _create_node(self, number: int, start: Tensor) -> Node:
        peer = self.peers[number]
        peer.pop_scaled_gradient = self.objectives[number].pop_clipped
        return build_node(self.algorithm, self._copy_start(number, start), peer, self.driver)

    def _copy_start(self, number: int, start: Tensor) -> Tensor:
        return clone_vector(start, self.peers[number].layout)

    def run_round(self, nodes: Mapping[int, Node], round: int) -> dict[int, Tensor]:
        assert isinstance(self.driver, Simulator)
        losses = self.driver.advance({number: node.next_step() for number, node in nodes.items()}, round)
        for number, node in nodes.items():
            node.end_step(losses.get(number, NO_LOSS))
        return losses


@dataclass(kw_only=True)
class StackedNodes(SimulatedNodes):
    """The nodes under `vectorize`: their models are the rows of one matrix, and their optimizers take fused steps.

    Args:
        pass_nodes: largest number of nodes in one forward and backward pass.
    """

    pass_nodes: int

    def __post_init__(self) -> None:
        assert isinstance(self.driver, LockstepDriver)
        self.driver.compute_jointly = JointGradients(self.objectives, self.pass_nodes)
        if isinstance(local := self.algorithm.local, TorchOptimizerFactory):
            self.algorithm = replace(self.algorithm, local=replace(local, fuses=True))

    def build(self, starts: Mapping[int, Tensor]) -> dict[int, Node]:
        self._rows = allocate_rows(len(starts), starts[0])
        return super().build(starts)

    def _copy_start(self, number: int, start: Tensor) -> Tensor:
        return self._rows[number].copy_(start)

    def run_round(self, nodes: Mapping[int, Node], round: int) -> dict[int, Tensor]:
        # The coroutines of all nodes live as long as the round. The collector would take them for old objects, and scan
        # all of the process's again and again, which makes a step slower the more nodes there are.
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return super().run_round(nodes, round)
        finally:
            if was_enabled:
                gc.enable()
