"""Decisions of the state machine that the fault schedules do not reach, with a clock and links that the test moves."""

from threading import Event
from typing import Any

import networkx as nx
import pytest

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.survival.protocol.edges import Edge, Listener
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Expulsion, Notice
from decentral.runtime.transport.store.timed_store import StoreCalls
from tests.support.combinations import for_each_row


class Wire(Edge):
    def __init__(self, neighbor: int) -> None:
        super().__init__(neighbor)
        self.sent: list[Notice] = []

    def send(self, notice: Notice) -> None:
        self.sent.append(notice)

    def close(self) -> None:
        pass


class Nodes:
    def __init__(self, graph: nx.Graph, **settings: Any) -> None:
        self.now_s, transport = 0.0, Transport(**settings)
        self.all = [Membership[Wire](i, graph.to_directed(), transport, lambda: self.now_s, Listener()) for i in graph]
        for node in self.all:
            node.start(map(Wire, node.neighbors))
            node.admit(0, 100)
        self.run(1.0)

    def run(self, seconds: float, frozen: tuple[int, ...] = ()) -> None:
        until_s, running = self.now_s + seconds, [node for node in self.all if node.node not in frozen]
        while self.now_s < until_s:
            self.now_s += self.all[0].tick_s
            for node in running:
                node.tick()
            for node in running:
                for neighbor, edge in node.edges.items():
                    while sent := self.all[neighbor].edges[node.node].sent:
                        node.receive(edge, sent.pop(0))


def test_a_frozen_node_is_given_up_after_the_patience_and_blames_nobody() -> None:
    nodes = Nodes(nx.complete_graph(3))
    nodes.run(4.5, frozen=(2,))
    assert [len(node.open_edges) for node in nodes.all] == [2, 2, 2]
    nodes.run(60, frozen=(2,))
    assert [len(node.open_edges) for node in nodes.all] == [1, 1, 2]
    nodes.all[2].tick()
    assert not any(isinstance(notice, Expulsion) for edge in nodes.all[2].edges.values() for notice in edge.sent)
    nodes.run(0.5)
    assert [node.is_evicted for node in nodes.all] == [False, False, True]


def test_a_partition_by_two_distant_nodes_becomes_known_to_all() -> None:
    nodes = Nodes(nx.cycle_graph(10), partition="stop")
    nodes.run(20, frozen=(0, 5))
    for node in (2, 8):
        with pytest.raises(LostNeighborError, match="2 parts without nodes 0, 5: nodes 1, 2, 3, 4; nodes 6, 7, 8, 9"):
            nodes.all[node].admit(1, 100)


def test_a_node_denies_a_false_rumor_of_its_end() -> None:
    nodes = Nodes(nx.cycle_graph(6), partition="stop")
    for node, neighbor in ((0, 1), (1, 0)):  # only their link fails; each takes the other for gone
        nodes.all[node].lose(neighbor, "connection closed")
    nodes.run(10)
    assert [node._census.describe_partition() for node in nodes.all] == [None] * 6
    assert all(version % 2 == 0 for node in nodes.all for _, version in node._census.rumors)


@pytest.mark.parametrize("first", [0, 1])
def test_of_two_requests_that_cross_one_makes_a_link(first: int) -> None:
    nodes = Nodes(nx.path_graph(2)).all
    for node in nodes:
        node.lose(1 - node.node, "no answer")
    requests = [node.request_link(1 - node.node) for node in nodes]
    links = []
    for asking in (first, 1 - first):
        request = requests[asking]
        assert request is not None
        ends = Wire(1 - asking), Wire(asking)
        if nodes[asking].take_answer(ends[0], request, nodes[1 - asking].answer_request(ends[1], request)):
            links.append({*ends})
    assert [node.admit(1, 100) for node in nodes] == [[], []]
    assert links == [{edge for node in nodes for edge in node.admit(2, 100)}]


def test_a_new_process_gets_a_higher_incarnation_than_its_neighbor_has_known() -> None:
    neighbor = Nodes(nx.path_graph(2)).all[0]
    for incarnation in (1, 2):
        new = Membership[Wire](1, nx.path_graph(2).to_directed(), Transport(), float, Listener())
        request = new.request_return(0)
        assert new.take_answer(Wire(0), request, neighbor.answer_request(Wire(1), request))
        assert (new.incarnation, new.is_evicted) == (incarnation, False)


def test_calls_of_a_silent_store_fail_until_it_answers_again() -> None:
    calls, answers = StoreCalls(0.05), Event()
    made: list[int] = []
    for function in (answers.wait, lambda: made.append(1)):
        with pytest.raises(RuntimeError, match="no answer"):
            calls.call(function)
    recorded = calls.submit(lambda: made.append(2))
    answers.set()
    recorded.result()
    assert made == [2]
    assert not calls._is_silent


@for_each_row(
    ("rounds", "lead", "is_linked"),
    [(1000, 1, True), (1000, 50, False), (1000, -50, False), (None, 0, True), (None, 1, False)],
)
def test_of_two_parts_that_meet_the_one_far_behind_skips_rounds(rounds: int | None, lead: int, is_linked: bool) -> None:
    """An asynchronous run has segments, and no number of rounds."""
    nodes = Nodes(nx.path_graph(2))
    for node, round in zip(nodes.all, (100, 100 + lead), strict=True):
        node.lose(1 - node.node, "no answer")
        node.admit(round, rounds)
    called, caller = nodes.all
    called.policy._rounds_per_s = 10.0
    request = caller.request_link(0)
    assert request is not None
    assert caller.take_answer(Wire(0), request, called.answer_request(Wire(1), request)) == is_linked
    assert called.is_evicted == (called.guide == 1) == (lead > 0 and not is_linked)
    assert not caller.is_evicted
