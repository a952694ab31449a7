"""The change by mixing neighbors' public copies, accurate enough to be summed over all rounds.

    q_i = C(v_i - h_i);    h_i+ = h_i + a q_i;    f_i+ = f_i + a sum_j w_ij (q_j - q_i)

with v_i node i's vector and h_i its public copy, so that f_i = sum_j w_ij (h_j - h_i): the s_i - h_i of `public_copy`.
There s_i and h_i have the model's precision, so the sum of all s_i - h_i, which should be 0, keeps their rounding
errors. For a model this does not matter, since gradients correct it; but a correction, which sums s_i - h_i over all
rounds, would drift away. So f_i is one float64 vector, and what it is added to should be float64 too.

A lost neighbor's part cannot be taken out of f_i. So in a run that survives failures, each edge has its own copies, and
a record of what it has added to the correction, as in `laplacian_update`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentral.algorithms.compressed.public_copy import EdgeCopies
from decentral.algorithms.tracking.laplacian_update import Flows, add_difference_, correction_buffer, take_back_flow_
from decentral.compression import Compressor, RandomKey
from decentral.interface.peer import Payload, Peer


@dataclass(slots=True)
class PublicLaplacian:
    """The public copy of one vector and the change by mixing, for a W that stays the same."""

    own: Tensor  # (d,) h_i
    flow: Tensor  # (d,) f_i, float64, whose sum over all nodes is 0
    packed: Tensor  # q_i, the message
    memory: Tensor | None  # the compressor's
    place: int  # index of q_i among the node's messages in a round

    @classmethod
    def of(cls, v: Tensor, compressor: Compressor, peer: Peer, index: int = 0) -> "PublicLaplacian":
        """Return the initial copy from `v: (d,)`, which must be the same at every node, such as zeros."""
        memory = compressor.init_memory(RandomKey.of(peer, index), v.device)
        return cls(v.clone(), correction_buffer(v), compressor.allocate_message(v.device), memory, index)

    def encode_message(self, v: Tensor, compressor: Compressor, peer: Peer, step: float = 1.0) -> Tensor:
        """Move this node's copy towards `v: (d,)` by `step`; return the message of that change."""
        key = RandomKey.of(peer, self.place)
        return compressor.encode_difference(v, self.own, self.packed, key, step=step, memory=self.memory)

    def receive(self, received: Mapping[int, Payload], compressor: Compressor, peer: Peer, step: float = 1.0) -> None:
        """Add the messages of the neighbors and of this node to the flow."""
        self.add_(self.flow, step, received, compressor, peer)

    def add_(
        self, total: Tensor, share: float, received: Mapping[int, Payload], compressor: Compressor, peer: Peer
    ) -> Tensor:
        """Add `share * sum_j w_ij (q_j - q_i)` of this round's messages to `total: (d,)` float64, in place."""
        weights = {j: share * weight for j, weight in peer.row().weights.items() if j != peer.node}
        weights[peer.node] = -sum(weights.values())
        packed = {sender: payload[self.place] for sender, payload in received.items()} | {peer.node: self.packed}
        compressor.add(total, weights, packed, RandomKey.of(peer, self.place))
        return total


@dataclass(slots=True)
class EdgeLaplacian:
    """The copies of one vector by neighbor, and what each edge has added to a correction."""

    copies: EdgeCopies
    place: int  # index of q_ij among the node's messages in a round
    flows: Flows = field(default_factory=dict)

    @classmethod
    def of(cls, v: Tensor, compressor: Compressor, peer: Peer, index: int = 0) -> "EdgeLaplacian":
        """Return copies that start from `v: (d,)`, which must be the same at every node."""
        return cls(EdgeCopies.of(v, compressor, peer), index)

    def forget(self, correction: Tensor, neighbor: int) -> None:
        """Forget the copies on an edge, and subtract from `correction: (d,)` what the edge has added."""
        self.copies.forget(neighbor)
        take_back_flow_(correction, self.flows, neighbor)

    def encode_messages(
        self, v: Tensor, compressor: Compressor, peer: Peer, step: float = 1.0
    ) -> Mapping[int, Payload]:
        """Move this node's copies towards `v: (d,)` by `step`; return the messages of these changes, by receiver."""
        return self.copies.encode_messages(v, compressor, peer, step=step, index=self.place)

    def correct_(
        self,
        correction: Tensor,
        share: float,
        received: Mapping[int, Payload],
        compressor: Compressor,
        peer: Peer,
        step: float = 1.0,
    ) -> None:
        """Move neighbors' copies by `step`; add `share * sum_j w_ij (h_ji + q_ji - h_ij - q_ij)` to `correction`."""
        copies, weights = self.copies, peer.row().weights
        copies.receive(received, compressor, peer, step=step, index=self.place)
        for j, payload in sorted(received.items()):
            weight = share * weights[j]
            change = add_difference_(torch.zeros_like(correction), weight, copies.theirs[j], copies.own[j])
            if rest := weight * (1 - step):  # of the messages, which the copies have not taken
                packed = {j: payload[self.place], peer.node: copies.sent[j]}
                compressor.add(change, {j: rest, peer.node: -rest}, packed, RandomKey.of(peer, self.place))
            correction.add_(change)
            self.flows[j] = self.flows[j].add_(change) if j in self.flows else change
