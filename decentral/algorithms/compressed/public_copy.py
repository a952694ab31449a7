"""Public copies: what neighbors know of a node's vector, updated by messages of compressed differences.

    q_i = C(v_i - h_i);    h_i+ = h_i + a q_i;    s_i+ = s_i + a sum_j w_ij q_j      so that s_i = sum_j w_ij h_j

v_i is node i's vector and h_i its public copy, which every neighbor could compute from the messages that it has
received. A node needs only the sum s_i of its neighbors' copies, so two vectors are enough, whatever the degree, as
long as W stays the same. If W changes, nodes miss the messages of turns in which they are not linked. Then each edge
has its own copies, h_ij for what j knows of i, and both ends store both:

    q_ij = C(v_i - h_ij);    h_ij+ = h_ij + q_ij;    x_i+ = x_i + gamma sum_j w_ij (h_ji - h_ij)

Both ends of an edge add the same bits to the same copy. With a symmetric W, one end adds minus what the other adds, so
the mean of all x stays, whatever C and gamma are.

Reference: Koloskova, Stich and Jaggi 2019 (arXiv:1902.00340), Algorithms 2 and 5 (the second with the sum).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor

from decentral.algorithms.tracking.laplacian_update import add_difference_
from decentral.compression import (
    Compressor,
    CompressorSpec,
    RandomKey,
    Space,
    build_compressor,
    to_section,
    warm_up,
)
from decentral.errors import ConfigError
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.peer import Payload, Peer


@dataclass(slots=True)
class PublicCopy:
    """The public copy of one vector, and the sum of the neighbors', for a W that stays the same."""

    own: Tensor  # (d,) h_i
    mixed: Tensor  # (d,) s_i
    packed: Tensor  # q_i, the message
    memory: Tensor | None  # the compressor's

    @classmethod
    def of(cls, v: Tensor, compressor: Compressor, peer: Peer) -> "PublicCopy":
        """Return the initial copies from `v: (d,)`, which must be the same at every node, such as zeros."""
        memory = compressor.init_memory(RandomKey.of(peer), v.device)
        return cls(v.clone(), v.clone(), compressor.allocate_message(v.device), memory)

    def encode_messages(
        self,
        v: Tensor,
        compressor: Compressor,
        peer: Peer,
        turn: int | None = None,  # noqa: ARG002  as EdgeCopies
        *,
        step: float = 1.0,
    ) -> Mapping[int, Payload]:
        """Move this node's copy towards `v: (d,)` by `step`; return the message of that change, by receiver."""
        compressor.encode_difference(v, self.own, self.packed, RandomKey.of(peer), step=step, memory=self.memory)
        return dict.fromkeys(peer.row().to, (self.packed,))

    def receive(
        self, received: Mapping[int, Payload], compressor: Compressor, peer: Peer, *, step: float = 1.0, index: int = 0
    ) -> None:
        """Add the neighbors' messages, at position `index` of each payload, and this node's to the sum of copies."""
        packed = {peer.node: self.packed} | {sender: payload[index] for sender, payload in received.items()}
        weights = {j: step * weight for j, weight in peer.row().weights.items()}
        compressor.add(self.mixed, weights, packed, RandomKey.of(peer))

    def pull_(self, x: Tensor, gamma: float, peer: Peer, turn: int | None = None) -> Tensor:  # noqa: ARG002  as above
        """Add `gamma sum_j w_ij (h_j - h_i)` to `x`, in place."""
        return add_difference_(x, gamma, self.mixed, self.own)

    def record_distance(self, peer: Peer, turn: int | None = None) -> None:
        """Show the peer's meter the copies, which must be those of models."""
        peer.meter.record([(1, self.mixed), (-1, self.own)], sum_neighbor_weights(peer.row(turn)))


@dataclass(slots=True)
class EdgeCopies:
    """The copies of one vector by neighbor, for a symmetric W that changes; created when an edge is first used."""

    start: Tensor  # (d,) initial value of every copy, the same at all nodes
    packed: Tensor  # the shape of every message
    own: dict[int, Tensor] = field(default_factory=dict)  # h_ij
    theirs: dict[int, Tensor] = field(default_factory=dict)  # h_ji
    sent: dict[int, Tensor] = field(default_factory=dict)  # q_ij of the last turn that had the edge
    memory: dict[int, Tensor | None] = field(default_factory=dict)

    @classmethod
    def of(cls, v: Tensor, compressor: Compressor, peer: Peer) -> "EdgeCopies":  # noqa: ARG003  as PublicCopy
        """Return copies that start from `v: (d,)`, which must be the same at every node."""
        return cls(v.clone(), compressor.allocate_message(v.device))

    def forget(self, neighbor: int) -> None:
        """Forget the copies on an edge, which start anew if the neighbor returns."""
        for by_neighbor in (self.own, self.theirs, self.sent, self.memory):
            by_neighbor.pop(neighbor, None)

    def encode_messages(
        self,
        v: Tensor,
        compressor: Compressor,
        peer: Peer,
        turn: int | None = None,
        *,
        step: float = 1.0,
        index: int = 0,
    ) -> Mapping[int, Payload]:
        """Move the copies on this turn's edges to `v: (d,)`; return the messages of these changes, by receiver.

        Args:
            step: share of each message that its copy takes.
            index: position of the message in a payload; each has its own random numbers.
        """
        to, key = peer.row(turn).to, RandomKey.of(peer, index)
        for j in to:
            if j not in self.own:
                self.own[j], self.theirs[j] = self.start.clone(), self.start.clone()
                self.sent[j], self.memory[j] = self.packed.clone(), compressor.init_memory(key, self.packed.device)
            compressor.encode_difference(v, self.own[j], self.sent[j], key, step=step, memory=self.memory[j])
        return {j: (self.sent[j],) for j in to}

    def receive(
        self, received: Mapping[int, Payload], compressor: Compressor, peer: Peer, *, step: float = 1.0, index: int = 0
    ) -> None:
        """Add the neighbors' messages, at position `index` of each payload, to the copies of their vectors."""
        for j, payload in sorted(received.items()):
            compressor.add(self.theirs[j], {j: step}, {j: payload[index]}, RandomKey.of(peer, index))

    def pull_(self, x: Tensor, gamma: float, peer: Peer, turn: int | None = None) -> Tensor:
        """Add `gamma sum_j w_ij (h_ji - h_ij)` to `x`, in place."""
        for j, weight in sorted(peer.row(turn).weights.items()):
            if j in self.own:  # the two copies of an unused edge are equal
                add_difference_(x, gamma * weight, self.theirs[j], self.own[j])
        return x

    def record_distance(self, peer: Peer, turn: int | None = None) -> None:
        """Show the peer's meter the copies on this turn's edges, which must be those of models."""
        weights = {j: weight for j, weight in peer.row(turn).weights.items() if j in self.own}
        terms = [term for j, w in weights.items() for term in ((w, self.theirs[j]), (-w, self.own[j]))]
        peer.meter.record(terms, sum(weights.values()))


def build_contractive_compressor(
    compression: CompressorSpec, x: Tensor, peer: Peer, sum_dtype: torch.dtype | None = None
) -> Compressor:
    """Build and compile a compressor for `x: (d,)` that is contractive, as public copies require.

    Args:
        sum_dtype: dtype of the sums to which messages are added; that of x unless given.

    Raises:
        ConfigError: it is not contractive, so that copies would not converge.
    """
    section = to_section(compression)
    compressor = build_compressor(section, Space.of(x, peer.layout))
    if compressor.contraction is None:
        raise ConfigError(
            f"found {section.name}, which is not contractive with these options, so a public copy kept with it would "
            "not converge; required: top-k, sign, int8 or low-rank, or qsgd and random-k with unbiased: false",
            section.path or None,
        )
    return build_compiled_compressor(compression, x, peer, sum_dtype)


def build_unbiased_compressor(
    compression: CompressorSpec, x: Tensor, peer: Peer, sum_dtype: torch.dtype | None = None
) -> Compressor:
    """Build and compile a compressor that is unbiased, for a method that averages its errors out.

    Raises:
        ConfigError: it is not unbiased.
    """
    section = to_section(compression)
    compressor = build_compressor(section, Space.of(x, peer.layout))
    if compressor.variance is None:
        raise ConfigError(
            f"found {section.name}, which is biased; required: an unbiased compressor (qsgd, int8, "
            "natural, or random-k and sketch with unbiased: true), or a method for contractive ones such as choco or "
            "beer",
            section.path or None,
        )
    return build_compiled_compressor(compression, x, peer, sum_dtype)


def build_compiled_compressor(
    compression: CompressorSpec, x: Tensor, peer: Peer, sum_dtype: torch.dtype | None = None
) -> Compressor:
    """Build and compile a compressor, whatever its properties."""
    section = to_section(compression)
    compressor = build_compressor(section, Space.of(x, peer.layout))
    if not x.is_meta:
        warm_up(section, x.dtype, sum_dtype, x.device)
    return compressor


def check_consensus_step(consensus_step: float | Literal["auto"]) -> float:
    """Return the consensus step, which must be a number.

    Raises:
        ValueError: it is still `auto`, as in a run that is being prepared.
    """
    if consensus_step == "auto":
        raise ValueError("found consensus_step: auto; required: a number; call ConsensusSteps.resolve first")
    return consensus_step
