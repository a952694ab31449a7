"""Nodes agree on a round that none has begun, in whatever order notices arrive and nodes go on."""

from random import Random

import networkx as nx
import pytest

from decentral.runtime.survival.protocol.notices import Proposal, Rumor
from tests.runtime.survival.protocol.notices import count_notices, link


def agree(graph: nx.Graph, random: Random, dying: int | None) -> dict[int, int]:
    """Return the round at which each node finds an agreement, after some have proposed one."""
    (nodes, edges, census), rounds, agreed = link(graph), dict.fromkeys(graph, 0), dict[int, int]()
    death = random.randrange(45, 250)
    for step in range(100_000):
        node = random.choice([*nodes])
        if step in (50, 55, 60):
            nodes[node].request(rounds[node])
        if step == death and dying is not None:
            census.add(Rumor(dying, 1))
            del nodes[dying]
            agreed.pop(dying, None)
            for other in graph[dying]:
                edges[other][dying].close()
        elif (edge := random.choice([*edges[node].values()])).sent and edge.neighbor in nodes:
            notice = edge.sent.popleft()
            assert isinstance(notice, Proposal)
            nodes[edge.neighbor].receive(edges[edge.neighbor][node], notice)
        elif node not in agreed:
            is_proposed, next_round = nodes[node].is_proposed(rounds[node]), nodes[node]._next_round
            if nodes[node].is_due(rounds[node]):
                agreed[node] = rounds[node]
            elif is_proposed:  # it would wait
                nodes[node]._next_round = next_round
            else:
                rounds[node] += 1
        if len(agreed) == len(nodes) and step >= death:
            break
    return agreed


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 30), marks=pytest.mark.long)], ids=str)
def test_all_nodes_find_the_same_round(seeds: range) -> None:
    for seed in seeds:
        ring = nx.cycle_graph(6)
        for graph, dying in ((nx.path_graph(6), None), (ring, 2), (ring, 0), (nx.complete_graph(4), 0)):
            agreed = agree(graph, Random(seed), dying)
            assert agreed.keys() == {*graph} - {dying}, seed
            assert len({*agreed.values()}) == 1, seed


def test_an_agreement_takes_three_notices_over_a_link_of_any_graph() -> None:
    assert {count_notices(graph) for graph in (nx.cycle_graph(8), nx.cycle_graph(60), nx.petersen_graph())} == {3}
