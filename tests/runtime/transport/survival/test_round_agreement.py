"""Nodes agree on a round that none has begun, in whatever order notices arrive and nodes go on."""

from collections import Counter, deque
from functools import partial
from random import Random
from threading import Lock

import networkx as nx
import pytest

from decentral.config import Transport
from decentral.runtime.transport.survival.edges import Edge
from decentral.runtime.transport.survival.notices import Notice, Proposal, Rumor
from decentral.runtime.transport.survival.partitions import Census
from decentral.runtime.transport.survival.round_agreement import RoundAgreement


class QueueEdge(Edge):
    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.sent: deque[Notice] = deque()

    def send(self, notice: Notice) -> None:
        self.sent.append(notice)

    def close(self) -> None:
        self.is_open = False


class Member:
    def __init__(self, node: int, graph: nx.Graph, census: Census) -> None:
        self.node, self.is_first = node, partial(census.is_first, node)
        self.edges = {other: QueueEdge(other) for other in graph[node]}

    @property
    def open_edges(self) -> list[QueueEdge]:
        return [edge for edge in self.edges.values() if edge.is_open]


def link(graph: nx.Graph) -> tuple[dict[int, RoundAgreement], dict[int, dict[int, QueueEdge]], Census]:
    census = Census(graph.to_directed(), Transport())
    members = {node: Member(node, graph, census) for node in graph}
    nodes = {node: RoundAgreement(len(graph), member, Lock()) for node, member in members.items()}
    return nodes, {node: member.edges for node, member in members.items()}, census


def agree(graph: nx.Graph, random: Random, dying: int | None) -> dict[int, int]:
    """Return the round at which each node finds an agreement, after some have proposed one."""
    (nodes, edges, census), rounds, agreed = link(graph), dict.fromkeys(graph, 0), dict[int, int]()
    death = random.randrange(45, 250)
    for step in range(100_000):
        node = random.choice([*nodes])
        if step in (50, 55, 60):
            nodes[node].propose(rounds[node])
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
            if nodes[node].begin_round(rounds[node], timeout_s=-1):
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


def count_notices(graph: nx.Graph) -> int:
    """Return the most notices over one link, if all nodes propose at once, as after a signal."""
    (nodes, edges, _), sent = link(graph), Counter[QueueEdge]()
    for node in nodes.values():
        node.propose(0)
    waiting = deque(graph)
    while waiting:
        for edge in edges[sender := waiting.popleft()].values():
            while edge.sent:
                sent[edge] += 1
                nodes[edge.neighbor].receive(edges[edge.neighbor][sender], edge.sent.popleft())
                waiting.append(edge.neighbor)
    assert all(node.begin_round(0, timeout_s=-1) for node in nodes.values())
    return max(sent.values())


def test_an_agreement_takes_three_notices_over_a_link_of_any_graph() -> None:
    assert {count_notices(graph) for graph in (nx.cycle_graph(8), nx.cycle_graph(60), nx.petersen_graph())} == {3}
