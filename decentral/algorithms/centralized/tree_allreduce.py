"""Tree all-reduce: DDP with a quantized all-reduce of the gradients, over the edges of any connected graph.

Use it on equal links if the communication ratio is 1 or more, or if traffic must stay on the edges of a given graph. It
is an all-reduce, not gossip: all nodes apply the same mean gradient, and the optimizer is unchanged. In a DDP script,
`decentral.tree_hook` runs the same all-reduce. With `survive`, it continues when nodes fail.

With n nodes, g a node's gradient, eta the learning rate and Q an unbiased quantizer:

    x+ = x - eta Q(g_root + sum over children of Q(g_child + ...)) / n

The gradient is split into parts, and each part is summed toward the root of its own spanning tree. Q is applied at each
hop. The root's message is sent back down unchanged, so the result is bitwise identical on all nodes. `- eta` represents
the step of any optimizer.

On real processes, the method runs as a communication hook of torch's DDP (`runtime/trees/`). The simulator runs the
same stages. The arithmetic is in `compression/trees/`, and the choice of spanning trees in `topology/trees/`.

References: Vargaftik et al. 2022 (arXiv:2108.08842) for Q; Zhao et al. 2024 (arXiv:2402.06787) for packed trees.
"""

from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Annotated, Any, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.ddp import DDP
from decentral.compression.trees import plan
from decentral.compression.trees.bit_choice import describe_setting, find_first_bits
from decentral.compression.trees.block_codes import FEWEST_BITS, WholeBits
from decentral.compression.trees.masks import Masks, Weights
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.routes import count_vector_bytes
from decentral.config.options import Internal
from decentral.config.resolved_methods import given
from decentral.interface.algorithm import RunData
from decentral.interface.effects import Gradient, LossAndGradient
from decentral.interface.guarantees import Limits
from decentral.interface.peer import Block, Layout, Peer
from decentral.interface.plain_step import PlainState, PlainStep
from decentral.interface.tree_hops import TreeHops
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.routes import Routes


@dataclass(slots=True)
class TreeAllReduceState(PlainState):
    memory: TreeMemory = field(default_factory=TreeMemory)


@dataclass(frozen=True, kw_only=True)
class TreeAllReduce(PlainStep):
    """Centralized baseline: DDP whose gradients are quantized, and summed along spanning trees of the graph."""

    uses_torch_ddp: ClassVar[bool] = True
    sums_along_trees: ClassVar[bool] = True
    survives: ClassVar[bool] = True
    limits: ClassVar[Limits] = DDP.limits

    bits: Literal[WholeBits, "auto"] | Annotated[float, Field(ge=FEWEST_BITS, lt=1)] = 4
    """Bits per gradient element. Below 4 bits, error feedback is used, and below 1 bit, low-rank factors are sent. 16
    sends bfloat16, and 32 float32. `auto` takes the bits that should reach a loss soonest, from the times of compute
    and network."""
    every: Annotated[int, Field(ge=1)] = 1
    """Number of minibatches whose gradients a node accumulates before it communicates."""
    bucket_mb: Annotated[float, Field(gt=0)] = 25.0
    """Size of DDP's gradient buckets, in MB. Real processes send each bucket while the backward pass continues. The
    size does not affect the result."""
    routes: Internal[Routes | None] = None
    max_grad_norm: Internal[float | None] = None
    simulated_choice: Internal[tuple[float, float] | None] = None  # the bits of `auto`, and the communication ratio

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, *given(options, "bits", "every", "bucket_mb")]

    def for_routes(self, routes: Routes) -> Self:
        return replace(self, routes=routes)

    def get_routes(self, nodes: int) -> Routes:
        """Return the routes to which the method is bound, or else those of the complete graph."""
        return self.routes or Routes.of_complete_graph(nodes)

    @property
    def simulated_bits(self) -> float:
        """The bits that the simulator sends."""
        return self.simulated_choice[0] if self.simulated_choice else find_first_bits(self.bits)

    def for_data(self, data: RunData, name: str) -> Self:  # noqa: ARG002
        return replace(self, max_grad_norm=data.max_grad_norm)

    def init(self, x: Tensor, peer: Peer) -> TreeAllReduceState:
        return TreeAllReduceState(x=x, local=self.local.bind(x, peer.layout))

    async def step(self, state: TreeAllReduceState, peer: Peer) -> Tensor:  # type: ignore[override]
        answer = await Gradient(state.x)
        if not isinstance(answer, LossAndGradient):  # of a real rank, whose DDP has averaged and stepped already
            return answer.loss
        layout = peer.layout or (Block("", (len(state.x),), 0),)
        gradient = answer.gradient
        parts = [block.of(gradient) for block in layout]
        for part, kept in zip(parts, state.gradients, strict=False):
            part.add_(kept)
        if (peer.round + 1) % self.every:
            state.gradients = [part.clone() for part in parts]
            return answer.loss
        state.gradients = []
        if peer.nodes > 1:
            await self._average_(gradient, layout, state, peer)
        gradient.div_(self.every)
        if self.max_grad_norm is not None:  # in the arithmetic of `clip_grad_norm_`
            gradient.mul_((self.max_grad_norm / (torch.nn.utils.get_total_norm(parts) + 1e-6)).clamp(max=1.0))
        state.local.step(gradient, alike=True)
        return answer.loss

    async def _average_(self, gradient: Tensor, layout: Layout, state: TreeAllReduceState, peer: Peer) -> None:
        """Replace `gradient: (d,)` by the mean of all nodes. The whole model is one bucket."""
        routes = self.get_routes(peer.nodes)
        matrices = tuple(Matrix.of_shape(block.shape) for block in layout)
        key = (matrices, peer.node, routes, gradient.device)
        if key not in self._plans:
            place = routes.packing, peer.node, self.simulated_bits, peer.nodes, gradient.device
            self._plans[key] = plan.BucketPlan(matrices, *place, has_collective=routes.packing.has_all_stars)
        bucket = self._plans[key]
        memory = state.memory
        if self.simulated_choice and memory.chosen_bits != self.simulated_bits:
            peer.announce("gain", describe_setting(*self.simulated_choice, is_chosen=True))
        memory.use_bits(self.simulated_bits, is_chosen=bool(self.simulated_choice))
        values = gradient.float()
        count = memory.begin_step(gradient.device)
        weights = [
            Weights(number, 0, state.x.is_cpu, partial(state.x.narrow, 0, block.start, matrix.size))
            for number, (block, matrix) in enumerate(zip(layout, matrices, strict=True))
        ]
        begin = bucket.prepare(range(len(layout)), weights, memory, count, self._find_masks(peer.node, memory))
        average = begin(values, None)
        sizes = tuple(size for each in bucket.routes for size in each.sizes)
        await TreeHops(average.list_stages(), routes.packing, sizes, bucket.bytes_sent)
        if average.mask_bytes:
            sent = count_vector_bytes(routes.packing, peer.node, average.mask_bytes)
            await TreeHops(average.list_mask_stages(), routes.packing, (average.mask_bytes,), sent)
        gradient.copy_(values)

    def _find_masks(self, node: int, memory: TreeMemory) -> Masks:
        """Return what a node knows of masks. As a real rank does, it begins anew with each run."""
        if node not in self._masks or self._masks[node][0] is not memory:
            self._masks[node] = (memory, Masks())
        return self._masks[node][1]

    @cached_property
    def _plans(self) -> dict[object, plan.BucketPlan]:
        return {}

    @cached_property
    def _masks(self) -> dict[int, tuple[TreeMemory, Masks]]:
        return {}


def count_bytes_sent(layout: Layout, packing: Packing, node: int, bits: float) -> int:
    """Return the bytes that a node sends in one average of a model."""
    return plan.count_bytes_sent([Matrix.of_shape(block.shape) for block in layout], packing, node, bits)
