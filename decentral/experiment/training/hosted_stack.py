"""Hosts the nodes of a simulation with `vectorize`, whose gradients are computed together."""

import gc
from collections.abc import Mapping
from dataclasses import dataclass, replace

from torch import Tensor

from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.joint_gradients import JointGradients
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.drivers.stacks import allocate_rows
from decentral.runtime.node import Node
from decentral.runtime.node_building import build_node


@dataclass(kw_only=True)
class HostedStack(HostedNodes):
    """Nodes whose models are the rows of one matrix, and whose optimizers take fused steps.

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

    def _create_node(self, number: int, start: Tensor) -> Node:
        return build_node(self.algorithm, self._rows[number].copy_(start), self.peers[number], self.driver)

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
