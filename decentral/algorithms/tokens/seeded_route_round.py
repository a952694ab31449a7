"""One round of a token method whose routes all nodes compute, so that each knows when tokens arrive, and from where.

A token's route is a function of (seed, token, visit) and of its counts. So every node keeps the position and the counts
of all tokens and advances them alike; tokens carry no counts, and no notices are needed.

A round is divided into slots; slot v ends with the hops after each token's v-th visit. A node first hosts the visits of
its slot, in order of the tokens' numbers; then all nodes exchange the tokens that hop. An exchange carries at most one
token along each direction of an edge; if two tokens take the same one, another exchange follows. All nodes begin every
exchange of a round, even if they have no part in it, which costs nothing on any link: so both ends of a link number its
exchanges alike. These numbers order all operations of all links, so there is no deadlock.

What a node does depends on the routes, never on timing: all drivers give the same bits, with any number of tokens and
visits. With one token, or one visit in a round, they are the bits of `token_round`.

Losses are not announced. A node returns its visits' sum times n over all visits of the round, so that the mean over
nodes is that over visits; zero if it had none. A loss that is not finite ends the run at its node, and then at the
others, which lose the connection and report the reason.
"""

from collections import defaultdict
from itertools import zip_longest
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Route, Token
from decentral.algorithms.tokens.token_round import TOKEN, TokenRound, WalkingMethod, choose_next_node
from decentral.interface.peer import Exchange, ExchangeMessages, Message
from decentral.topology.walks.random_walk import first_node
from decentral.topology.walks.walk_steps import NO_NODE


class Hop(NamedTuple):
    """A token's way from one visit to the next; sender and receiver may be the same node."""

    token: int
    sender: int
    receiver: int


class SeededRouteRound(TokenRound):
    """A round in progress at one node; arguments as for `TokenRound`."""

    async def run(self) -> Tensor:
        """Run the round; return this node's share of the mean loss `()` of all visits."""
        if not self.state.routes:
            self.state.routes = start_routes(self.method, self.peer.seed, self.peer.nodes)
            if self.peer.round:
                await self.locate_tokens()
        tokens, total = self.state.held, 0.0
        for _ in range(self.method.visits):
            self.hops = advance_routes(self.state.routes, self.method, self.peer.seed)
            for _, token in sorted(tokens.items()):
                await self.visit(token)
                total, token.loss = total + token.loss, 0.0
            for hops in group_hops(self.hops):
                await self.exchange_tokens(hops)
        self.state.held = dict(sorted(tokens.items()))
        share = self.peer.nodes / (self.method.tokens * self.method.visits)
        return torch.tensor(total * share, dtype=self.state.x.dtype, device="cpu")

    async def locate_tokens(self) -> None:
        """Learn from their holders where the tokens are, after a state without routes was loaded, as of letters."""
        routes = self.state.routes
        own = torch.full((len(routes), 2 + self.peer.nodes), -1, dtype=torch.float64, device="cpu")
        for number, token in self.state.held.items():
            own[number, :2] = torch.tensor([token.visit, token.came_from], device="cpu")
            if token.counts is not None:
                own[number, 2:] = token.counts
            token.counts = None
        for node, (rows,) in (await self.peer.gather((own,))).items():
            for number in (rows[:, 0] >= 0).nonzero().flatten().tolist():
                route = routes[number]
                route.at = node
                route.token.visit, route.token.came_from = map(int, rows[number, :2])
                if route.token.counts is not None and rows[number, 2] >= 0:
                    route.token.counts.copy_(rows[number, 2:])

    async def next_node(self, token: Token) -> int:
        return self.hops[token.number].receiver

    async def exchange_tokens(self, hops: list[Hop]) -> None:
        """Send the tokens that leave this node, and receive those that arrive."""
        tokens, own = self.state.held, self.peer.node
        leaving = {
            hop.receiver: tokens.pop(hop.token).to_payload(self.state.rounding) for hop in hops if hop.sender == own
        }
        sources = {hop.sender: hop.token for hop in hops if hop.receiver == own}
        # With the node's own x in `like`, hooks would take tokens for neighbors' models, to round and to measure.
        like = tuple(tensor.detach() for tensor in self.kinds[TOKEN]) if leaving or sources else ()
        received = await Exchange(ExchangeMessages(leaving, tuple(sorted(sources)), like))
        for sender, number in sources.items():
            tokens[number] = self.read_token(Message(sender, TOKEN, received[sender]))


def start_routes(method: WalkingMethod, seed: int, nodes: int) -> list[Route]:
    """Return the initial position of each token, by number."""
    return [
        Route(first_node(seed, k, nodes), Token(k, 0, 0, NO_NODE, 0.0, [], method.initial_counts()))
        for k in range(method.tokens)
    ]


def advance_routes(routes: list[Route], method: WalkingMethod, seed: int) -> list[Hop]:
    """Advance every token by a visit and a hop, in place; return the hops by number of the token."""
    hops = []
    for route in routes:
        token, node = route.token, route.at
        if token.counts is not None:
            method.count_visit(token.counts, token.visit, node)
        neighborhood = method.neighborhood(node, token.visit // method.visits)
        token.visit += 1
        route.at = choose_next_node(neighborhood, token, seed)
        token.came_from = node
        hops.append(Hop(token.number, node, route.at))
    return hops


def group_hops(hops: list[Hop]) -> list[list[Hop]]:
    """Group hops between different nodes into exchanges, in which no two take the same direction of an edge."""
    by_direction: dict[tuple[int, int], list[Hop]] = defaultdict(list)
    for hop in hops:
        if hop.sender != hop.receiver:
            by_direction[hop.sender, hop.receiver].append(hop)
    return [[hop for hop in exchange if hop is not None] for exchange in zip_longest(*by_direction.values())]
