"""A rank's place among the trees: its node, its neighbors, and its counterparts in other nodes.

A *counterpart* is the rank with the same index in another node.
"""

from dataclasses import dataclass

import numpy as np
from torch import Tensor

from decentral.topology.trees.hops import Stage
from decentral.topology.trees.packing import Packing


@dataclass(frozen=True)
class TreeRank:
    """A rank's place among the trees. The ranks of a node are numbered one after the other.

    Attributes:
        is_sharded: whether FSDP has averaged the gradients of the node's ranks, and left each rank a shard.
    """

    packing: Packing
    rank: int
    ranks_per_node: int = 1
    is_sharded: bool = False

    @property
    def node(self) -> int:
        return self.rank // self.ranks_per_node

    @property
    def nodes(self) -> int:
        return int(self.packing.parents.shape[1])

    @property
    def node_ranks(self) -> range:
        """The ranks that add up their gradients before the trees do; this rank alone if FSDP has done that."""
        if self.is_sharded:
            return range(self.rank, self.rank + 1)
        return range(self.node * self.ranks_per_node, (self.node + 1) * self.ranks_per_node)

    def find_counterpart(self, node: int) -> int:
        """Return the rank of a node that has this rank's index, and so its shard."""
        return node * self.ranks_per_node + self.rank % self.ranks_per_node

    def address(self, stage: Stage[Tensor]) -> Stage[Tensor]:
        """Return a stage with this rank's counterparts in place of nodes."""
        if (exchange := stage.all_to_all) is not None:
            sent, received = self._spread(exchange.sent_sizes), self._spread(exchange.received_sizes)
            return stage._replace(all_to_all=exchange._replace(sent_sizes=sent, received_sizes=received))
        return stage._replace(
            sends=[(self.find_counterpart(node), message) for node, message in stage.sends],
            receives=[(self.find_counterpart(node), message) for node, message in stage.receives],
        )

    def _spread(self, by_node: list[int]) -> list[int]:
        by_rank = [0] * (self.nodes * self.ranks_per_node)
        by_rank[self.find_counterpart(0) :: self.ranks_per_node] = by_node
        return by_rank

    def list_neighbors(self) -> list[int]:
        """Return the ranks with which this one exchanges gradients, in ascending order."""
        counterparts = map(self.find_counterpart, self.packing.list_neighbors(self.node))
        return sorted({*counterparts, *self.node_ranks} - {self.rank})

    def find_relatives(self) -> tuple[int | None, list[int]]:
        """Return parent and children in one tree of all ranks: the heaviest, with a node's ranks below its first."""
        first, *others = self.node_ranks
        if self.rank != first:
            return first, []
        parents = self.packing.parents[self.packing.weights.argmax()]
        parent = int(parents[self.node])
        children = map(self.find_counterpart, np.flatnonzero(parents == self.node).tolist())
        return None if parent < 0 else self.find_counterpart(parent), [*others, *children]
