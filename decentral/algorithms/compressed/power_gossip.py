"""PowerGossip: neighbors mix low-rank parts of their difference, found by power iteration; no gamma, no copies.

Each round takes the local step and then some iterations. For every edge {i, j}, i < j, and every matrix M of the model,
both ends have the same thin Q (n, r), but neither knows D = M_j - M_i:

    even iterations    Q is made orthonormal;  each end sends M Q, and both compute P = M_j Q - M_i Q = D Q
                       M_i += s w_ij P Q^T;    M_j -= s w_ij P Q^T
    odd iterations     the same for M^T, with the P of the last iteration: Q = D^T P

So D decreases by 2 s w_ij D Q Q^T, and Q approaches the top singular vectors of D from round to round. One end adds
what the other subtracts, so the mean of all models is preserved, whatever P and Q are. Two iterations remove a D of
rank r or less between two nodes with w = 1/2. Iterations are numbered consecutively across rounds. Both ends of an edge
draw the same first Q, and redraw a column that vanishes, as it does if the nodes agree. Per edge and iteration, a node
sends r (m + n) / 2 elements of a matrix on average.

Tensors of more than two dimensions are reshaped to matrices that keep the first dimension. Tensors of fewer dimensions,
and matrices that factors do not make smaller, are mixed uncompressed: x_i += s sum_j w_ij (x_j - x_i). The best s for a
graph is the factor that `topology.scaling: optimal` applies; use only one of the two.

With adapt-while-communicate, the order of the authors' code, the iterations use the models from before the local step.
The step follows the iterations, with the gradient computed before them. Only the first message of a round overlaps with
the gradient computation. The first round does not gossip, since all nodes start from the same model.

Reference: Vogels, Karimireddy and Jaggi 2020 (arXiv:2008.01425), Algorithms 1 and 2.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.low_rank_factors import (
    MatrixBlock,
    add_products,
    add_tensors_,
    compute_products,
    join_tensors,
    orthonormalize,
    split_layout,
)
from decentral.algorithms.gossip.gossip import Gossip, OrderAfterGradient
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.rounded import COMPRESSED_GUARANTEES
from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS
from decentral.config.resolved_methods import given
from decentral.errors import ConfigError
from decentral.interface.algorithm import ORDERS
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


@dataclass(slots=True)
class FactorState:
    factors: dict[int, Tensor]  # by neighbor: P^T or Q^T of each matrix, from the last iteration


class _Sent(NamedTuple):
    """What a node multiplied and sent in an iteration."""

    known: dict[int, Tensor]  # by neighbor: the orthonormal factors
    found: dict[int, Tensor]  # by neighbor: their products with the model's matrices
    rest: Tensor  # tensors that are no matrices; empty after the first iteration of a round
    is_odd: bool

    @property
    def payloads(self) -> dict[int, Payload]:
        return {j: tuple(part for part in (found, self.rest) if part.numel()) for j, found in self.found.items()}


@dataclass(frozen=True, kw_only=True)
class PowerIteration(Mixer):
    guarantees: ClassVar[Guarantee] = COMPRESSED_GUARANTEES & ~Guarantee.ABSENCE
    limits: ClassVar[Limits] = COMPRESSED_LIMITS
    mixing: ClassVar[MatrixKind] = "symmetric"

    rank: int
    iterations: int
    diffusion: float

    def init(self, x: Tensor, peer: Peer) -> FactorState:  # noqa: ARG002
        return FactorState({})

    def forget(self, state: FactorState, neighbor: int) -> None:
        state.factors.pop(neighbor, None)

    async def mix_(self, state: FactorState, x: Tensor, peer: Peer, turn: int) -> None:
        for iteration in self._iterations(peer):
            sent = self._multiply(state, x, peer, iteration, turn * self.iterations + iteration)
            self._add(state, x, peer, sent, await peer.exchange_each(sent.payloads), self.diffusion)

    async def start(self, state: FactorState, x: Tensor, peer: Peer, turn: int) -> tuple[_Sent, Ticket] | None:
        if not (turn and self._iterations(peer)):  # at first, all nodes have the same model
            return None
        # The authors' program counts from the first round that gossips, which multiplies M Q if iterations is odd.
        sent = self._multiply(state, x, peer, 0, turn * self.iterations + 1)
        return sent, await peer.post_each(sent.payloads)

    async def wait(self, state: FactorState, x: Tensor, pending: Any, peer: Peer, turn: int) -> None:
        if pending is None:
            return
        self._add(state, x, peer, pending[0], await peer.collect(pending[1]), 1.0)
        for iteration in self._iterations(peer)[1:]:
            sent = self._multiply(state, x, peer, iteration, turn * self.iterations + 1 + iteration)
            self._add(state, x, peer, sent, await peer.exchange_each(sent.payloads), 1.0)

    async def apply_(self, state: FactorState, x: Tensor, pending: None, peer: Peer, turn: int) -> None:
        """Do nothing: each iteration needs the change of the one before, so `wait` has made them all."""

    def _iterations(self, peer: Peer) -> range:
        """Return the iterations of a round in which the node has neighbors; one is enough if there are no matrices."""
        has_matrices = bool(split_layout(peer.layout, self.rank)[0])
        return range(0 if not peer.row().to else self.iterations if has_matrices else 1)

    def _multiply(self, state: FactorState, x: Tensor, peer: Peer, iteration: int, turn: int) -> _Sent:
        """Compute what a node sends in an iteration; `turn` counts them over all rounds."""
        matrices, others = split_layout(peer.layout, self.rank)
        to, is_odd = peer.row().to, turn % 2 == 1
        edges = {j: f"power gossip {min(peer.node, j)}-{max(peer.node, j)} {turn}" for j in to}
        known = {j: orthonormalize(state.factors.get(j), x, matrices, peer.seed, edges[j], of_rows=is_odd) for j in to}
        found = {j: compute_products(x, matrices, factors, is_odd) for j, factors in known.items()}
        rest = join_tensors(x, others if iteration == 0 else [])
        return _Sent(known, found, rest, is_odd)

    def _add(
        self, state: FactorState, x: Tensor, peer: Peer, sent: _Sent, received: Mapping[int, Payload], rest_share: float
    ) -> None:
        """Add the neighbors' answers to the model.

        Args:
            rest_share: factor of the mixing weights for tensors that are no matrices.
        """
        matrices, others = split_layout(peer.layout, self.rank)
        weights = peer.row().weights
        for j, payload in sorted(received.items()):
            if matrices:
                # Both ends subtract the lower node's product from the higher node's, to get the same bits.
                difference = payload[0] - sent.found[j] if peer.node < j else sent.found[j] - payload[0]
                weight = (1 if peer.node < j else -1) * self.diffusion * weights[j]
                add_products(x, matrices, difference, sent.known[j], sent.is_odd, weight)
                state.factors[j] = difference
        if sent.rest.numel():
            shares = {j: rest_share * weights[j] for j in received}
            self._mix_rest(x, others, sent.rest, received, shares)

    def _mix_rest(
        self,
        x: Tensor,
        others: list[MatrixBlock],
        rest: Tensor,
        received: Mapping[int, Payload],
        weights: Mapping[int, float],
    ) -> None:
        change = torch.zeros_like(rest)
        for j, payload in sorted(received.items()):
            change.add_(payload[-1] - rest, alpha=weights[j])
        add_tensors_(x, others, change)


@dataclass(frozen=True, kw_only=True)
class PowerGossip(Gossip):
    """PowerGossip (Vogels et al. 2020): low-rank parts of the differences between neighbors, by power iteration."""

    mixer_class: ClassVar[type[Mixer]] = PowerIteration

    order: OrderAfterGradient = "adapt-then-combine"
    """Order of the local step and the mixing, as in `dsgd`. Like the authors' code, `adapt-while-communicate` ignores
    `diffusion` for tensors that are not matrices."""
    rank: Annotated[int, Field(ge=1, le=1024)] = 1
    """r: rank of the factors of each matrix."""
    iterations: Annotated[int, Field(ge=1, le=64)] = 1
    """Power iterations per round. Each sends one factor. The number must be even if the graph changes over time."""
    diffusion: Annotated[float, Field(gt=0, le=2)] = 1.0
    """s: factor on the mixing weights. Keep it at 1 if `topology.scaling` is set."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, ORDERS.get(options.order, ""), graph, *given(options, "rank", "iterations")]

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        if graph.schedule.period != 1 and self.iterations % 2:
            raise ConfigError(
                f"found {self.iterations} iterations; required: an even number, because the edges of {graph.name} "
                "change, and one used in every second round would always be multiplied from the same side",
                ("algorithm", "iterations"),
            )
        return graph, ""
