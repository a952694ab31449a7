"""RelaySGD: on a tree, each node's model is relayed to every other, once along each link; there is no mixing matrix.

With N(i) the neighbors of node i, n the number of nodes, eta the learning rate, g_i(.) node i's minibatch gradient, and
m = 0, c = 0 before the first round:

    h_i    = x_i - eta g_i(x_i)
    m_ij   = h_i + sum_{k in N(i), k != j} m_ki;      c_ij = 1 + sum_{k in N(i), k != j} c_ki       sent to each j
    x_i+   = (h_i + sum_j m_ji) / (1 + sum_j c_ji)                                                  arrived

The second equation uses the m and c of the previous round, and the third uses those of this round. So x_i+ is the mean
of all nodes' h, each delayed according to its number of hops from node i. The count reaches n after as many rounds as
the tree's diameter. Until then, other values may replace the p = n - 1 - sum_j c_ji missing models:

    x_i+   = (h_i + sum_j m_ji + p h_i) / n            own
    x_i+   = (h_i + sum_j m_ji + p x^0) / n            start
    x_i+   = x_i + (u_i + sum_j m_ji) / n              updates: RelaySGD/Grad, with u = h - x relayed instead of h

`- eta g` represents the step of the local optimizer. If models are relayed, all nodes agree on the fixed point, so
non-IID data leaves no bias. If updates are relayed, every node takes every step, but at different times: nodes differ
by the updates in flight, a bias of O(eta), and rounding errors are never corrected.

With several trees, one per turn of the graph schedule, each tree relays its own part of x. In a single binary tree,
some nodes send three models. With two trees, in which the inner nodes of one are the leaves of the other, no node sends
more than four half models.

If an edge is lost, both ends drop its m and c, and each part of the tree counts its own models. If the edge is
restored, m and c start from 0.

Reference: Vogels, He, Koloskova, Karimireddy, Lin, Stich and Jaggi 2021 (arXiv:2110.04175), Algorithm 1, which is the
form `arrived`. The form `start` follows the authors' code for deep learning, and `own` follows their README.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, Ticket, first_tensors, weighted_sum
from decentral.primitives.weighted_sum import discard_rounding
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.sum_conditions import check_relay_sum
from decentral.topology.topology import Topology

Form = Literal["arrived", "own", "start", "updates"]


@dataclass(slots=True)
class Branches:
    """A node's state for one tree and its part of the vector, by neighbor in ascending order."""

    heard: dict[int, Tensor]  # (part,) m_ki
    counts: dict[int, Tensor]  # () c_ki, int64
    sent: dict[int, Tensor]  # (part,) scratch: m_ij

    def include(self, neighbors: Sequence[int], like: Tensor) -> None:
        """Include all `neighbors`, in this order; nothing has been heard of the new ones."""
        count = torch.zeros((), dtype=torch.int64, device=like.device)
        for by_neighbor, first in ((self.heard, like), (self.counts, count), (self.sent, like)):
            known = dict(by_neighbor)
            by_neighbor.clear()
            by_neighbor.update({j: known[j] if j in known else torch.zeros_like(first) for j in neighbors})

    def forget(self, neighbor: int) -> None:
        """Remove a neighbor, with the models of its side of the tree."""
        for by_neighbor in (self.heard, self.counts, self.sent):
            by_neighbor.pop(neighbor, None)


@dataclass(slots=True)
class RelayState(State):
    own: Tensor  # (d,) scratch: h or u
    before: Tensor | None  # (d,) x^0 of the form start; x before the step of updates
    trees: list[Branches]


@dataclass(frozen=True, kw_only=True)
class RelaySGD(Algorithm):
    """RelaySGD (Vogels et al. 2021): models relayed along a tree, delayed but with equal weights and no bias.

    The topology provides the tree; its weights are not used. In the authors' scripts for CIFAR-10, RelaySGD's best
    learning rates are 1.5 to 20 times those of D-SGD on a ring.
    """

    limits: ClassVar[Limits] = {
        Guarantee.NEW_NEIGHBORS: "needs fixed trees",
        Guarantee.EXTRA_GOSSIP: "relays sums with models of earlier rounds, which would be outdated",
        Guarantee.WHOLE_MODELS: "relays sums, in which no aggregation rule can isolate a Byzantine model",
    }
    mixing: ClassVar[MatrixKind] = "column-stochastic"  # any
    uses_weights: ClassVar[bool] = False
    survives: ClassVar[bool] = True

    form: Form = "arrived"
    """What a node averages until all models have arrived. `arrived`: only those that have. `own`, `start`: its own or
    the initial model replaces the missing ones. `updates` relays steps instead of models."""
    trees: Annotated[int, Field(ge=1)] = 1
    """Number of trees, one per turn of the topology, each of which relays a part of the model. Use 2 with
    `double_binary_trees` and `apart: true`."""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_relay_sum(graph, self.trees)
        return graph, ""

    def init(self, x: Tensor, peer: Peer) -> RelayState:
        if peer.survives and self.form != "arrived":
            raise ConfigError(
                f"found form: {self.form}, which counts all nodes; transport.survive needs form: arrived, which counts "
                "those whose models have arrived"
            )
        return RelayState(
            x=x,
            local=self.local.bind(x, peer.layout),
            own=buffer(x),
            before=x.clone() if self.form in ("start", "updates") else None,
            trees=[self._create_branches(x, peer, tree) for tree in range(self.trees)],
        )

    def _create_branches(self, x: Tensor, peer: Peer, tree: int) -> Branches:
        branches, part = Branches({}, {}, {}), buffer(x[self._part(x, tree)])
        branches.include(peer.row(tree).sources, part)
        return branches

    def _part(self, x: Tensor, tree: int) -> slice:
        size = -(-x.numel() // self.trees)
        return slice(min(tree * size, x.numel()), min((tree + 1) * size, x.numel()))

    def forget(self, state: RelayState, neighbor: int) -> None:
        for branches in state.trees:
            branches.forget(neighbor)

    async def step(self, state: RelayState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        if self.form == "updates":
            assert state.before is not None
            state.before.copy_(state.x)
            state.local.step(gradient)
            torch.sub(state.x, state.before, out=state.own)
        else:
            state.local.step(gradient)
            state.own.copy_(state.x)
        tickets = [await self._relay(branches, state, peer, tree) for tree, branches in enumerate(state.trees)]
        for tree, (branches, ticket) in enumerate(zip(state.trees, tickets, strict=True)):
            received = await peer.collect(ticket)
            self._average(state, peer, tree, received)
            for j, (message, count) in received.items():
                branches.heard[j].copy_(message)
                branches.counts[j].copy_(count)
        return loss

    async def _relay(self, branches: Branches, state: RelayState, peer: Peer, tree: int) -> Ticket:
        """Send each neighbor the sum of this node's vector and those received from all other neighbors."""
        if (neighbors := peer.row(tree).sources) != tuple(branches.heard):  # one has returned, or was lost just now
            branches.include(neighbors, state.own[self._part(state.x, tree)])
        sum_but_one(state.own[self._part(state.x, tree)], branches.heard, out=branches.sent)
        counted = sum(branches.counts.values()) + 1
        payloads: dict[int, Payload] = {j: (sent, counted - branches.counts[j]) for j, sent in branches.sent.items()}
        return await peer.post_each(payloads, tree)

    def _average(self, state: RelayState, peer: Peer, tree: int, received: Mapping[int, Payload]) -> None:
        part = self._part(state.x, tree)
        x, own = state.x[part], state.own[part]
        counted = sum(count for _, count in received.values()) + 1
        filled_in = self._fill_missing(state, part, peer.nodes - counted)
        vectors = first_tensors(peer.node, own, received)
        total = weighted_sum(dict.fromkeys(vectors, 1.0), vectors, out=own)
        if filled_in is not None:
            total.add_(filled_in)
        if self.form == "updates":
            assert state.before is not None
            torch.add(state.before[part], total, alpha=1 / peer.nodes, out=x)
        else:
            discard_rounding(total.div_(counted if self.form == "arrived" else peer.nodes), x, 4 * peer.nodes, out=x)

    def _fill_missing(self, state: RelayState, part: slice, missing: Tensor | int) -> Tensor | None:
        if self.form == "own":
            return state.own[part] * missing
        if self.form == "start":
            assert state.before is not None
            return state.before[part] * missing
        return None


def sum_but_one(own: Tensor, received: Mapping[int, Tensor], out: Mapping[int, Tensor]) -> None:
    """Compute `out[j] <- own + sum of received[k] over k != j` for each j, in three passes per j.

    Args:
        own: `(d,)`.
        received: `(d,)` vectors by neighbor.
        out: a `(d,)` vector for each neighbor, sharing no memory with the others.
    """
    order = [*received]
    for j, following in zip(
        reversed(order), [None, *reversed(order)], strict=False
    ):  # own and received[k] for k after j
        if following is None:
            out[j].copy_(own)
        else:
            torch.add(out[following], received[following], out=out[j])
    partial_sum: Tensor | None = None
    for previous, j in pairwise(order):  # received[k] for k before j
        partial_sum = received[previous] if partial_sum is None else partial_sum + received[previous]
        out[j].add_(partial_sum)
