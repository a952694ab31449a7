"""One round of a token method at one node: it hosts tokens that arrive, and waits until all tokens rest.

`token_method` explains why this ends the round at all nodes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Route, Token
from decentral.algorithms.tokens.token_backups import BackupRecords
from decentral.algorithms.tokens.token_rounding import TokenRounding
from decentral.errors import ConfigError
from decentral.interface.algorithm import State
from decentral.interface.peer import Message, Payload, Peer
from decentral.topology.walks.random_walk import Neighborhood, derive_path_key
from decentral.topology.walks.token_population import Sightings
from decentral.topology.walks.walk_steps import draw_uniform

TOKEN, NOTICE = range(2)
"""Kinds of messages."""


@dataclass(slots=True)
class TokenPopulation:
    """What a node knows of tokens that fork and drop out.

    Args:
        alive: numbers of the living tokens, ascending, the same at all nodes between rounds.
        ever: number of tokens so far, which is the number of the next one.
        loss: of the last round that had any visits.
        sightings: when this node last saw which tokens.
    """

    alive: list[int]
    ever: int
    loss: float
    sightings: Sightings


@dataclass(slots=True)
class TokenState(State):
    """The State of a node; `x` is the last model that it has seen."""

    held: dict[int, Token]  # tokens that rest here, by number
    custody: BackupRecords | None = field(default=None, kw_only=True)  # if the run survives deaths
    crowd: TokenPopulation | None = field(default=None, kw_only=True)  # if the number of tokens changes
    tally: float = field(default=0.0, kw_only=True)  # count of visits here, if nodes keep the counts
    routes: list[Route] = field(default_factory=list, kw_only=True)  # of all tokens, if nodes compute them
    rounding: TokenRounding | None = field(default=None, kw_only=True)  # if tokens have 16 bits
    notices: int = field(default=0, kw_only=True)  # sent so far
    notice_bytes: int = field(default=0, kw_only=True)  # of their payloads


class WalkingMethod(Protocol):
    """What a round requires of a method."""

    @property
    def tokens(self) -> int: ...
    @property
    def visits(self) -> int: ...
    @property
    def carries_counts(self) -> bool: ...
    @property
    def log_tallies(self) -> bool: ...
    def neighborhood(self, node: int, round: int = 0) -> Neighborhood: ...
    def initial_counts(self) -> Tensor | None: ...
    def kinds(self, x: Tensor) -> tuple[Payload, ...]: ...
    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor: ...
    def count_visit(self, counts: Tensor, visit: int, node: int) -> None: ...
    def update_tally(self, tally: float, visit: int) -> float: ...


def build_message_kinds(carried: Sequence[Tensor], forks: bool = False) -> tuple[Payload, ...]:
    """Return the payloads of a run by kind: a token with these tensors, and the notice that one rests."""
    numbers, loss = torch.empty(6, dtype=torch.int64, device="cpu"), torch.empty((), dtype=torch.float64, device="cpu")
    return (*carried, numbers[: 6 if forks else 5], loss), (numbers[: 5 if forks else 3], loss)


class TokenRound:
    """A round in progress at one node.

    Args:
        method: token method.
        state: the node's State; `held` has the tokens that rest here, at the end those of the next round.
        peer: the node's peer.
    """

    def __init__(self, method: WalkingMethod, state: TokenState, peer: Peer) -> None:
        self.method, self.state, self.peer = method, state, peer
        self.neighborhood = method.neighborhood(peer.node)
        self.kinds = method.kinds(state.x)
        self.losses: dict[int, float] = {}  # by token, once it is known to rest
        self.pending_notices = method.tokens * len(self.neighborhood.neighbors)  # still to come from neighbors

    async def run(self) -> Tensor:
        """Run the round; return the mean loss `()` of its visits, the same at all nodes."""
        await self.host_resting_tokens()
        while not self.is_over():
            await self.handle_message(await self.peer.receive(self.kinds))
        self.state.held = dict(sorted(self.state.held.items()))
        return torch.tensor(self.mean_loss(), dtype=self.state.x.dtype, device="cpu")

    async def host_resting_tokens(self) -> None:
        """Host the tokens that have rested here."""
        tokens, self.state.held = self.state.held, {}
        for _, token in sorted(tokens.items()):
            await self.host(token)

    def mean_loss(self) -> float:
        """Return the mean loss of the round's visits."""
        losses = [loss for _, loss in sorted(self.losses.items())]
        return sum(losses) / len(losses)

    def is_over(self) -> bool:
        """Return whether all tokens rest, and nothing more of this round is on its way to this node."""
        return not self.pending_notices and len(self.losses) == self.method.tokens

    async def handle_message(self, message: Message) -> None:
        """Host a token, or handle a notice."""
        if message.kind == TOKEN:
            await self.host(self.read_token(message))
        else:
            self.pending_notices -= 1
            await self.handle_notice(message.payload)

    def read_token(self, message: Message) -> Token:
        """Return the token in a message."""
        return Token.from_message(message, self.peer.node, self.method.carries_counts, self.state.rounding)

    async def host(self, token: Token) -> None:
        """Make visits until the token moves on or has made all visits of the round."""
        while token.visit < (self.peer.round + 1) * self.method.visits:
            to = await self.visit(token)
            if to != self.peer.node:
                await self.pass_on(token, to)
                return
            await self.stay(token)
        await self.rest(token)

    async def visit(self, token: Token) -> int:
        """Make one visit here; return the node of the next visit."""
        loss = await self.method.visit(self.state, token, self.peer)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"a tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
            raise ConfigError(
                f"{type(self.method).__name__}.visit returned {found}; it must return the minibatch loss, one number"
            )
        token.loss += 0.0 if loss.is_meta else float(loss)
        if self.state.rounding is not None:
            self.state.rounding.round_(token.x)
        self.count_visit(token)
        token.visit += 1
        to = await self.next_node(token)
        token.came_from = self.peer.node
        return to

    async def pass_on(self, token: Token, to: int) -> None:
        """Send the token to the node of its next visit."""
        await self.peer.send(to, token.to_payload(self.state.rounding), self.kinds)

    async def stay(self, token: Token) -> None:
        """Do nothing; called if the token's next visit is at this node again."""

    def count_visit(self, token: Token) -> None:
        """Count the visit that a token has just made."""
        if token.counts is not None:
            self.method.count_visit(token.counts, token.visit, self.peer.node)

    async def next_node(self, token: Token) -> int:
        """Return the node of a token's next visit."""
        return choose_next_node(self.neighborhood, token, self.peer.seed)

    async def rest(self, token: Token) -> None:
        """Keep a token until the next round, and announce that it rests."""
        self.state.held[token.number] = token
        numbers = self.build_notice(token)
        mean, token.loss = token.loss / self.method.visits, 0.0
        await self.handle_notice((numbers, torch.tensor(mean, dtype=torch.float64, device="cpu")))

    def build_notice(self, token: Token) -> Tensor:
        """Return the notice that a token rests, without its loss."""
        return torch.tensor([token.number, token.visit, token.generation], device="cpu")

    async def handle_notice(self, notice: Payload) -> None:
        """Record that a token rests; if this is new, pass the notice on to all neighbors."""
        numbers, loss = notice
        if (number := int(numbers[0])) in self.losses:
            return
        self.losses[number] = float(loss)
        for neighbor in self.neighborhood.neighbors.tolist():
            await self.notify(neighbor, notice)

    async def notify(self, neighbor: int, notice: Payload) -> None:
        """Send a notice, which is counted apart from the tokens."""
        self.state.notices += 1
        self.state.notice_bytes += sum(tensor.nbytes for tensor in notice)
        await self.peer.send(neighbor, notice, self.kinds)


def choose_next_node(neighborhood: Neighborhood, token: Token, seed: int) -> int:
    """Return the node that a token goes to after a visit, by the counts that it carries."""
    counts = None if token.counts is None else token.counts.numpy()[neighborhood.members]
    return neighborhood.next_node(draw_for_visit(token, seed), counts, token.came_from)


def draw_for_visit(token: Token, seed: int) -> float:
    """Return the number in [0, 1) that decides where a token goes for its next visit."""
    return float(draw_uniform(_key(seed, token.number), token.visit))


@lru_cache(maxsize=4096)
def _key(seed: int, token: int) -> np.uint64:
    return derive_path_key(seed, token)
