"""A round of tokens that fork if too few seem to exist, drop out if too many do, and may be lost.

`topology.token_population` estimates their number. The round ends for all nodes at once, though none counts tokens:

- What becomes of a token is decided at the start of a round, at the node where it rests, from what the node has seen so
  far, so it is the same in every driver. The probability covers all visits that the token makes in the round.
- All nodes know the numbers of the tokens at the start. A token that drops out or is lost does not walk: its holder at
  once sends the notice of its end, instead of the one that it rests.
- A fork rests where it is created, and its holder at once sends a notice with the parent's number. The parent's own
  notice says that it has forked, so a node that has the notices of all initial tokens knows how many forks are still to
  be announced. A fork walks from the next round on.
- Each node passes every new notice on to each neighbor, and ends its step when it has all of them from each neighbor.
- Then all nodes agree on the living tokens and on the numbers of forks, which follow the order of their parents.
- If all tokens would drop out, the one with the lowest number stays. If all are lost, the run ends at all nodes.
"""

from functools import lru_cache
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_round import TokenRound, TokenState, WalkingMethod
from decentral.errors import DecentralError
from decentral.interface.peer import Payload, Peer
from decentral.topology.walks.token_population import PopulationControl, derive_decision_key
from decentral.topology.walks.walk_steps import Floats, draw_uniform

RESTS, FORK, DROPS, LOST = range(4)
"""Event that a notice reports: a token rests, has a fork, drops out, or is lost."""


class PopulationControlMethod(WalkingMethod, Protocol):
    """What such a round requires of a method."""

    @property
    def shares(self) -> Floats: ...
    @property
    def regulation(self) -> PopulationControl | None: ...
    @property
    def loss(self) -> float: ...


class PopulationControlRound(TokenRound):
    """A round of tokens whose number changes.

    Args:
        method: token method; `shares` (n,) are the nodes' shares of all visits, `regulation` decides which tokens fork
            and drop out, and `loss` is the probability that a visit loses its token.
        state: the node's State; `crowd` is what it knows of all tokens.
        peer: the node's peer.
    """

    def __init__(self, method: PopulationControlMethod, state: TokenState, peer: Peer) -> None:
        super().__init__(method, state, peer)
        assert state.crowd is not None, "the State has no token population"
        self.rule, self.crowd = method, state.crowd
        self.pending_notices = len(self.crowd.alive) * len(self.neighborhood.neighbors)
        self.outcomes: dict[int, int] = {}  # event by initial token: RESTS, DROPS or LOST
        self.forks: set[int] = set()  # parents whose forks have been announced
        self.new_tokens: dict[int, Token] = {}  # forks created at this node, by parent
        self.dropped: dict[int, Token] = {}  # tokens that dropped out at this node

    async def run(self) -> Tensor:
        for number, token in self.state.held.items():
            self.crowd.sightings.record_visit(number, token.visit)
        for number, token in sorted(self.state.held.items()):
            await self.decide_fate(number, token)
        loss = await super().run()
        self.crowd.loss = float(loss)
        self.update_population()
        return loss

    async def decide_fate(self, number: int, token: Token) -> None:
        """Decide whether a token at the start of a round walks, forks, drops out or is lost."""
        time, share = token.visit, float(self.rule.shares[self.peer.node])
        u = float(draw_uniform(_fate_key(self.peer.seed, number), time))
        regulation, token.forked = self.rule.regulation, False
        if u >= (1 - self.rule.loss) ** self.rule.visits:
            await self.end_token(number, LOST)
            return
        decision = regulation.decide(self.crowd.sightings, number, time, share, u) if regulation else "goes on"
        if decision == "drops":
            self.dropped[number] = token
            await self.end_token(number, DROPS)
        elif decision == "forks":
            self.new_tokens[number], token.forked = token.fork(), True
            await self.handle_notice(self.build_start_notice(token, FORK))

    def count_visit(self, token: Token) -> None:
        super().count_visit(token)
        self.crowd.sightings.record_visit(token.number, token.visit)

    async def end_token(self, number: int, event: int) -> None:
        await self.handle_notice(self.build_start_notice(self.state.held.pop(number), event))

    def build_start_notice(self, token: Token, event: int) -> Payload:
        """Return the notice of an event at the start of a round."""
        numbers = [token.number, token.visit, token.generation, event, 0]
        return torch.tensor(numbers, device="cpu"), torch.tensor(0.0, dtype=torch.float64, device="cpu")

    def build_notice(self, token: Token) -> Tensor:
        return torch.tensor([token.number, token.visit, token.generation, RESTS, int(bool(token.forked))], device="cpu")

    async def handle_notice(self, notice: Payload) -> None:
        number, _, _, event, forked = notice[0].tolist()
        if number in (self.forks if event == FORK else self.outcomes):
            return
        if event == FORK:
            self.forks.add(number)
        else:
            self.outcomes[number] = event
        if event == RESTS:
            self.losses[number] = float(notice[1])
        if forked:
            self.pending_notices += len(self.neighborhood.neighbors)
        for neighbor in self.neighborhood.neighbors.tolist():
            await self.notify(neighbor, notice)

    def is_over(self) -> bool:
        return not self.pending_notices and len(self.outcomes) == len(self.crowd.alive)

    def mean_loss(self) -> float:
        return super().mean_loss() if self.losses else self.crowd.loss

    def update_population(self) -> None:
        """Update the living tokens and number the forks, alike at all nodes.

        Raises:
            DecentralError: no token is left.
        """
        alive = [number for number in self.crowd.alive if self.outcomes[number] == RESTS]
        visit = (self.peer.round + 1) * self.method.visits
        added_tokens = {}
        for fork, parent in enumerate(sorted(self.forks), start=self.crowd.ever):
            alive.append(fork)
            added_tokens[fork] = self.new_tokens.get(parent)
        if not alive and (dropped := [number for number, event in self.outcomes.items() if event == DROPS]):
            alive = [min(dropped)]
            added_tokens[alive[0]] = self.dropped.get(alive[0])
        for number, token in added_tokens.items():
            if token is not None:
                token.number, token.visit = number, visit
                self.state.held[number] = token
                self.crowd.sightings.last[number] = visit
        self.crowd.alive, self.crowd.ever = alive, self.crowd.ever + len(self.forks)
        if not alive:
            raise DecentralError(
                f"all tokens were lost by round {self.peer.round}; set algorithm.fork_below, or raise it, so that "
                "remaining tokens fork in time"
            )


@lru_cache(maxsize=4096)
def _fate_key(seed: int, token: int) -> np.uint64:
    return derive_decision_key(seed, token)
