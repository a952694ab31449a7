"""A node of a token method comes back: it is visited again, no token is lost or doubled, and exact methods stay so."""

from collections import Counter

import networkx as nx
import pytest
import torch

from decentral.algorithms import TOKEN_METHODS
from tests.algorithms.contract.mortal_nodes import MortalNodes
from tests.algorithms.contract.survivors import begun, gradient, static, surviving

RING, VISITS = static(nx.cycle_graph(4)), 4
EXACT = {"walkman", "token-exchange"}
"""They find the optimum of unequal losses with a constant rate."""


@pytest.mark.parametrize(
    ("name", "rounds"),
    [
        *((name, 6) for name in TOKEN_METHODS),
        *(pytest.param(name, 280, marks=pytest.mark.long) for name in sorted(EXACT)),
    ],
)
def test_a_node_that_dies_with_a_token_comes_back_at_once(name: str, rounds: int) -> None:
    algorithm = surviving(RING, name, visits=VISITS, **({"rho": 0.3} if name == "token-exchange" else {}))
    gradients: Counter[int] = Counter()
    driver, (peers, states) = MortalNodes([gradient(n, gradients) for n in range(4)], RING, {}), begun(algorithm, RING)
    for round in range(2 * rounds):
        if round == rounds:
            victim = next(node for node, state in states.items() if state.held)
            driver.cluster.crash(victim, 0.0)
            for neighbor in RING.neighbors(victim):
                driver.cut(neighbor, victim)
            driver.link(victim, RING.neighbors(victim))
            states[victim] = begun(algorithm, RING)[1][victim]
            states[victim].x.copy_(states[neighbor].x)
            algorithm.come_back(states[victim], peers[victim])
            gradients.clear()
        for node, peer in peers.items():
            peer.round, peer.lost = round, driver.lost_neighbors[node]
            for lost in driver.pop_lost_neighbors(node):
                algorithm.forget(states[node], lost)
        driver.advance({node: algorithm.step(states[node], peer) for node, peer in peers.items()}, round)
    (token,) = (token for state in states.values() for token in state.held.values())
    assert (token.visit, token.generation) == (2 * rounds * VISITS, 1)
    assert gradients[victim] > 0
    assert not any(state.custody.gone or state.custody.testimonies for state in states.values())
    if rounds > 100:
        torch.testing.assert_close(token.x, torch.full_like(token.x, 1.5), atol=1e-3, rtol=0)
