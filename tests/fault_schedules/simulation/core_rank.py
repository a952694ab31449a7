"""A simulated rank that calls the real core, a `Replica`, from a loop of its own, as an experiment does."""

from dataclasses import replace

import torch
from torch import Tensor, nn

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Layout, Peer
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.user_optimizer import UserOptimizer
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.topology.topology import Topology
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.rank import Builder, Rank


class CoreRank(Rank):
    """A rank whose module is a list of parameters, which SGD trains.

    Args:
        x: `(d,)`, the first model, which is copied.

    Attributes:
        x: `(d,)`, the node's model.
        replica: exists after `build_replica`.
    """

    replica: Replica

    def __init__(self, host: Host, x: Tensor, layout: Layout, lr: float, *, returns: bool) -> None:
        super().__init__(host, returns=returns)
        module = nn.ParameterList(nn.Parameter(block.of(x).clone()) for block in layout)
        optimizer = torch.optim.SGD(module.parameters(), lr=lr)
        self.model = FlatModel(module, optimizer)
        self.local = UserOptimizer(optimizer, self.model)
        self.x = self.model.x

    def connect(self, topology: Topology) -> None:
        """Build the driver. Call this in the training thread."""
        builder = Builder(self.world, topology, 0)
        run = RunInfo(0, 0, self.number, topology.nodes, self.network.transport.timeout_s, survive=True)
        builder.build(run, builder.connect(), TransferWatch(run))

    def build_replica(self, algorithm: Algorithm, peer: Peer) -> None:
        """Build the core, after `connect`; the algorithm must have `local` as its local optimizer."""
        self.driver.neighbors.decode = lambda payload, round: algorithm.decode_payload(
            payload, self.x, replace(peer, round=round)
        )
        self.replica = Replica(algorithm, self.local, peer, self.driver)

    def set_gradient(self, gradient: Tensor) -> None:
        """Give the parameters a gradient `(d,)`, as a backward pass would."""
        for block, parameter in zip(self.model.layout, self.model.parameters, strict=True):
            parameter.grad = block.of(gradient).clone()
