"""Batch sizes that adapt in the loop of the DDP baseline."""

import torch
from torch import Tensor, nn

from decentral.drivers.rank import RankDriver
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.topology.mixing import Row
from decentral.training.adaptive_batches import AdaptiveBatches
from decentral.training.batch_agreement import agree
from decentral.training.task import Task


class DDPBatches(AdaptiveBatches):
    """The minibatches of one rank, each observed as it is drawn.

    Attributes:
        bytes_sent: for agreement so far.
    """

    def __init__(self, task: Task, module: nn.Module, driver: RankDriver) -> None:
        assert task.batch_policy is not None
        (node,) = driver.hosted_nodes
        parts, size = task.build_batches(node), task.batch_sizes[node]
        super().__init__(parts, task.batch_policy, size, task.count_samples(node), task.data.loss)
        self._task, self._module, self._driver, self._node = task, module, driver, node
        self.bytes_sent = 0

    def next(self) -> tuple[Tensor, Tensor]:
        batch = super().next()
        self.observe(self._module)
        return batch

    def begin_round(self, factory: TorchOptimizerFactory, optimizer: torch.optim.Optimizer, round: int) -> None:
        """Set size and learning rate; all ranks call it together."""
        agreed, node = None, self._node
        if self.policy.find_turn(round) is not None:
            before = self._driver.bytes_sent[node]
            step = agree(None, Row(node, {node: 1.0}, ()), len(self._task.shards), self.wanted, self._task.device)
            agreed = self._driver.communicate(step, round)
            self.bytes_sent += self._driver.bytes_sent[node] - before
        self.resize(agreed)
        self.set_learning_rate(factory, optimizer, round)
