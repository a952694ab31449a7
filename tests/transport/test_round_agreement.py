"""Nodes agree on a round that none has begun, in whatever order notices arrive and nodes go on."""

from collections import deque
from random import Random
from threading import Lock

import networkx as nx

from decentral.runtime.transport.edges import Edge
from decentral.runtime.transport.notices import Notice, Proposal
from decentral.runtime.transport.round_agreement import RoundAgreement


class QueueEdge(Edge):
    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.sent: deque[Notice] = deque()

    def send(self, notice: Notice) -> None:
        self.sent.append(notice)

    def close(self) -> None:
        self.is_open = False


def agree(graph: nx.Graph, random: Random, dying: int | None) -> dict[int, int]:
    """Return the round at which each node finds an agreement, after some have proposed one."""
    edges = {node: {other: QueueEdge(other) for other in graph[node]} for node in graph}

    def build(node: int) -> RoundAgreement:
        return RoundAgreement(len(graph), lambda: [edge for edge in edges[node].values() if edge.is_open], Lock())

    nodes, rounds, agreed = {node: build(node) for node in graph}, dict.fromkeys(graph, 0), dict[int, int]()
    for step in range(100_000):
        node = random.choice([*nodes])
        if step in (50, 55):
            nodes[node].propose(rounds[node])
        if step == 90 and dying is not None:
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
        if len(agreed) == len(nodes):
            break
    return agreed


def test_all_nodes_find_the_same_round() -> None:
    for seed in range(20):
        for graph, dying in ((nx.path_graph(6), None), (nx.cycle_graph(6), 2), (nx.complete_graph(4), 0)):
            agreed = agree(graph, Random(seed), dying)
            assert agreed.keys() == {*graph} - {dying}, seed
            assert len({*agreed.values()}) == 1, seed
