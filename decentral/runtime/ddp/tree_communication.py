"""How DDP averages gradients under the method `tree-allreduce`: by the hook of `runtime/trees/`."""

from collections.abc import Sequence
from math import inf
from typing import Any
from weakref import finalize, proxy

import torch
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from decentral.algorithms.centralized.tree_allreduce import TreeAllReduceState, count_bytes_sent
from decentral.compression.trees.bit_choice import AUTO, BitSetting
from decentral.compression.trees.block_codes import has_error_feedback
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.routes import count_vector_bytes
from decentral.config.options import method_section
from decentral.interface.peer import Layout
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.connect import connect_trees


class TreeCommunication(DDPCommunication):
    """Builds DDP with the tree all-reduce as its hook, which keeps its memory in the node's State.

    Args:
        method: bound to its routes.
        world: of the nodes.
        epoch: the number of the run in this job.
        is_sharded: whether FSDP divides the model over the ranks of a node. Then no DDP is built; see `trees`.

    Attributes:
        trees: averages buckets, once the ranks are connected.
        bucket_bytes: from which on a bucket is full.
    """

    takes_averager = False
    trees: TreeAverage

    def __init__(
        self, method: Any, layout: Layout, dtype: torch.dtype, world: World, epoch: int, *, is_sharded: bool = False
    ) -> None:
        options = method_section("ddp").model_validate(
            {"name": "ddp", "every": method.every, "bucket_mb": method.bucket_mb}
        )
        super().__init__(options, layout, dtype, world.job.size)
        self.has_error_feedback = method.bits == AUTO or has_error_feedback(method.bits)
        # DDP's reducer holds this object where the garbage collector cannot see it. So it keeps nothing that leads to
        # the model, as the method and the node do.
        self._routes = method.get_routes(world.size)
        self._bits: BitSetting = method.bits
        self._average_bytes: dict[float, int] = {}  # by bits
        self.bucket_bytes: float = method.bucket_mb * 2**20
        self._layout = layout
        self._world = world
        self._epoch = epoch
        self._is_sharded = is_sharded

    def connect(self, node: Node, parameters: Sequence[nn.Parameter]) -> None:
        self.trees = connect_trees(self._world, self._epoch, self._routes, self._bits, parameters, self._is_sharded)
        self.trees.bucket_bytes = inf if self._is_sharded else self.bucket_bytes  # uneven shards would get other runs
        if self.is_timed:
            self.trees.meter.omit_review()
        self.transport = self.trees.lanes.name
        finalize(node, self.trees.lanes.close).atexit = False
        self._node = proxy(node)

    @property
    def memory(self) -> TreeMemory:
        """The memory in the node's present State, which a load may replace."""
        state: TreeAllReduceState = self._node.state
        return state.memory

    def _name_transport(self, averager: GradientAverager | None, device: torch.device) -> str:  # noqa: ARG002
        return self.trees.lanes.name

    def _choose_hook(self, averager: GradientAverager | None) -> tuple[Any, Any]:  # noqa: ARG002
        return _average_along_trees, self

    def forget_errors(self) -> None:
        self.memory.errors.clear()

    def count_bytes(self, rounds: int) -> int:
        """Return the bytes that this node sends to other nodes in so many rounds of the present bits."""
        return rounds // self.every * (self._count_average_bytes() + self._count_mask_bytes())

    def read_statistics(self) -> dict[str, int | float]:
        return self.trees.meter.read_statistics()

    def _count_mask_bytes(self) -> int:
        """Return what one average sends for the masks that have been found so far."""
        place = self.trees.place
        nbytes = sum(self.trees.masks.sizes.values()) * place.ranks_per_node
        return nbytes and count_vector_bytes(place.packing, place.node, nbytes)

    def _count_average_bytes(self) -> int:
        bits = self.trees.meter.bits
        if bits not in self._average_bytes:
            place = self.trees.place
            of_rank = count_bytes_sent(self._layout, place.packing, place.node, bits)
            self._average_bytes[bits] = of_rank * place.ranks_per_node if self._is_sharded else of_rank
        return self._average_bytes[bits]

    def close(self) -> None:
        if hasattr(self, "trees"):  # `connect` may have failed
            self.trees.lanes.close()


@exclude_from_compilation
def _average_along_trees(communication: TreeCommunication, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    return communication.trees.average_bucket(bucket, communication.memory)
