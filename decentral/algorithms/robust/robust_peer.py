"""The peer that a method gets under robust aggregation: each of its weighted means is the rule's result instead."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NoReturn

import torch
from torch import Tensor

from decentral.algorithms.robust.aggregation import Neighborhood, Rule
from decentral.algorithms.robust.attacks import Attack, FlippedGradient
from decentral.errors import ConfigError
from decentral.interface.peer import (
    Exchange,
    ExchangeMessages,
    FullGradient,
    Gradient,
    LossAndGradient,
    Payload,
    Peer,
    RepeatedGradient,
    Ticket,
    first_tensors,
)
from decentral.seeding import build_turn_generator
from decentral.topology.mixing import Row


class SealedPayloads(Mapping[int, Payload]):
    """Received payloads for `combine` and `drift` only: a method that read them would bypass rule and attack."""

    def __init__(self, payloads: Mapping[int, Payload]) -> None:
        self.payloads = payloads

    def __getitem__(self, sender: int) -> Payload:
        _refuse("reads a neighbor's payload itself")

    def __iter__(self) -> Iterator[int]:
        return iter(self.payloads)

    def __len__(self) -> int:
        return len(self.payloads)


@dataclass(slots=True, kw_only=True)
class RobustPeer(Peer):
    """A peer for one step, whose `mix`, `mix_`, `combine` and `drift` aggregate by a rule."""

    rule: Rule
    attack: Attack | None
    flipped_classes: int | None  # number of classes, if this node flips its labels
    gossip_steps: int = 0

    def __post_init__(self) -> None:
        self.mixes_in_pieces = False  # a rule needs whole models

    async def gradient(self, at: Tensor, *, again: bool = False) -> LossAndGradient:
        if self.flipped_classes is None:
            return await Peer.gradient(self, at, again=again)
        return await FlippedGradient(at, RepeatedGradient if again else Gradient, self.flipped_classes)

    async def full_gradient(self, at: Tensor) -> LossAndGradient:
        if self.flipped_classes is None:
            return await Peer.full_gradient(self, at)
        return await FlippedGradient(at, FullGradient, self.flipped_classes)

    async def exchange(self, payload: Payload, turn: int | None = None) -> SealedPayloads:
        return SealedPayloads(await Peer.exchange(self, payload, turn))

    async def exchange_each(
        self, payloads: Mapping[int, Payload], turn: int | None = None, *, like: Payload | None = None
    ) -> SealedPayloads:
        return SealedPayloads(await Peer.exchange_each(self, payloads, turn, like=like))

    async def collect(self, ticket: Ticket) -> SealedPayloads:
        return SealedPayloads(await Peer.collect(self, ticket))

    async def all_reduce(self, x: Tensor, among: tuple[int, ...] | None = None, **_: bool) -> NoReturn:  # noqa: ARG002
        _refuse("awaits peer.all_reduce")

    async def gather(self, payload: Payload) -> NoReturn:  # noqa: ARG002
        _refuse("awaits peer.gather")

    async def send(self, to: int, payload: Payload, kinds: tuple[Payload, ...]) -> NoReturn:  # noqa: ARG002
        _refuse("awaits peer.send")

    async def mix_(self, x: Tensor, turn: int | None = None) -> Tensor:
        return await self.mix_with_(x, self.row(turn))

    async def mix_with_(self, x: Tensor, row: Row) -> Tensor:
        received = await Exchange(ExchangeMessages.broadcast((x,), row.to, row.sources))
        return x.copy_(self._aggregate(x, received, row))

    def combine(self, x: Tensor, received: Mapping[int, Payload], turn: int | None = None) -> Tensor:
        payloads = received.payloads if isinstance(received, SealedPayloads) else received
        return self._aggregate(x, payloads, self.row(turn))

    def drift(self, x: Tensor, received: Mapping[int, Payload], turn: int | None = None, *, out: Tensor) -> Tensor:
        return out if out.is_meta else torch.sub(self.combine(x, received, turn), x, out=out)

    def _aggregate(self, x: Tensor, received: Mapping[int, Payload], row: Row) -> Tensor:
        if x.is_meta:  # a dry run has no values
            return x
        self.gossip_steps += 1
        place = f"at {self.node}, step {self.gossip_steps}"
        vectors = first_tensors(self.node, x, received)
        around = Neighborhood(
            self.node,
            vectors if x.ndim == 1 else {j: tensor.reshape(-1) for j, tensor in vectors.items()},
            row.weights,
            lambda purpose: build_turn_generator(self.seed, self.round, f"{purpose} {place}"),
        )
        return self.rule.aggregate(self.attack.corrupt(around, self.rule) if self.attack else around).view_as(x)


def _refuse(found: str) -> NoReturn:
    raise ConfigError(
        f"the method under robust {found}, which no aggregation rule protects; use what other nodes send through "
        "peer.mix_, mix, combine or drift only"
    )
