"""Count what ranks send to agree on a round."""

from collections import Counter, deque
from functools import partial
from threading import Lock

import networkx as nx

from decentral.config import Transport
from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Notice
from decentral.runtime.survival.protocol.partitions import Census
from decentral.runtime.survival.protocol.round_agreement import RoundAgreement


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
    nodes = {node: RoundAgreement(len(graph), member, Lock(), patience_s=-1) for node, member in members.items()}
    return nodes, {node: member.edges for node, member in members.items()}, census


def count_notices(graph: nx.Graph) -> int:
    """Return the most notices over one link, if all nodes propose at once, as after a signal."""
    (nodes, edges, _), sent = link(graph), Counter[QueueEdge]()
    for node in nodes.values():
        node.request(0)
    waiting = deque(graph)
    while waiting:
        for edge in edges[sender := waiting.popleft()].values():
            while edge.sent:
                sent[edge] += 1
                nodes[edge.neighbor].receive(edges[edge.neighbor][sender], edge.sent.popleft())
                waiting.append(edge.neighbor)
    assert all(node.is_due(0) for node in nodes.values())
    return max(sent.values())
