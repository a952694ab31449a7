"""Collectives along the graph, ranks as threads: one dies at each moment of an operation, and all others agree."""

from collections import Counter
from collections.abc import Callable
from itertools import count
from threading import Barrier
from typing import Any

import networkx as nx
import pytest
import torch

from decentral.errors import LostBarrierError, LostNeighborError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.transport.control_links import PIECE_BYTES, ControlLink
from decentral.runtime.transport.groups.spanning_tree import choose_parents, split_into_pieces
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.survival.protocol.member_jobs import KilledError, end, fall_silent
from tests.runtime.transport.groups.linked_pairs import link
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.timeout(60)
LENGTH = PIECE_BYTES // 4 * 2 + 5  # several pieces


def add_up(driver: RankDriver) -> tuple[float, tuple[int, ...]]:
    """Node n gives 2 ** n, so a sum shows who has taken part."""
    (node,) = driver.hosted_nodes
    total = driver._collectives.sum(torch.full((LENGTH,), 2.0**node))
    assert total.min() == total.max()
    return float(total[0]), driver.living_nodes


def before_each_message(driver: RankDriver, act: Callable[[ControlLink, list[Any]], None]) -> None:
    assert driver.membership is not None
    for control in (edge.collective for edge in driver.membership._membership.open_edges):

        def send(words: list[Any], *data: Any, control: ControlLink = control) -> None:
            act(control, words)
            ControlLink.send(control, words, *data)

        control.send = send  # type: ignore[method-assign, assignment]


@pytest.mark.parametrize(("survive", "wire"), [(False, "gloo"), (True, "shared-memory")])
def test_sums_gathers_and_broadcasts_on_a_path(survive: bool, wire: str) -> None:
    def work(world: World) -> Any:
        driver, x = link(world, nx.Graph([(1, 0), (0, 3), (3, 2)])), torch.arange(LENGTH) + 7 * world.rank
        assert driver._world_group.name == "along the graph"
        driver.broadcast(x)
        found = torch.equal(x, torch.arange(LENGTH)), add_up(driver), driver.gather({world.rank: [world.rank, 1e300]})
        driver.close()
        return found

    expected = True, (15, (0, 1, 2, 3)), [[node, 1e300] for node in range(4)]
    assert on_ranks(4, work, wire=wire, survive=survive) == [expected] * 4


def test_without_survive_a_missing_neighbor_is_named() -> None:
    together = Barrier(3)

    def work(world: World) -> None:
        driver = link(world, nx.path_graph(3))
        together.wait(20)
        if world.rank == 0:
            with pytest.raises(LostNeighborError, match="connection closed by node 1"):
                add_up(driver)
        driver.close()

    on_ranks(3, work)


@pytest.mark.parametrize(
    ("mortal", "sent", "wire"),
    [(node, sent, "shared-memory" if (node + sent) % 2 else "gloo") for node in range(5) for sent in range(8)],
)
@pytest.mark.long_except("0-3-shared-memory")
def test_a_death_after_any_message_is_the_same_to_all_others(mortal: int, sent: int, wire: str) -> None:
    together, messages = Barrier(4), count()

    def die(*_: object) -> None:
        if next(messages) == sent:
            raise KilledError

    def work(world: World) -> Any:
        driver = link(world, nx.cycle_graph(5))
        if world.rank != mortal:
            found = [add_up(driver) for _ in range(3)], driver.gather({world.rank: [1.0]})[mortal]
            end(driver, together)
            return found
        before_each_message(driver, die)
        with pytest.raises(KilledError):
            [add_up(driver) for _ in range(3)]
        return fall_silent(driver)

    (sums, (row,)), *others = filter(None, on_ranks(5, work, wire=wire, survive=True))
    without = 31 - 2**mortal, tuple(node for node in range(5) if node != mortal)
    assert [other[0] for other in others] == [sums] * 3
    assert {*sums} <= {without, (31, (0, 1, 2, 3, 4))}
    assert sums[-1] == without
    assert row != row


def test_the_parts_of_a_graph_measure_by_themselves() -> None:
    together = Barrier(3)

    def work(world: World) -> Any:
        driver = link(world, nx.path_graph(4))
        if world.rank == 1:
            return fall_silent(driver)
        found = add_up(driver)
        end(driver, together)
        return found

    assert on_ranks(4, work, wire="shared-memory", survive=True) == [(1, (0,)), None, (12, (2, 3)), (12, (2, 3))]


def test_a_measurement_that_a_node_has_passed_is_skipped_and_expels_nobody() -> None:
    def work(world: World) -> Any:
        driver = link(world, nx.path_graph(3))
        for _ in range(2 * (world.rank < 2)):
            with pytest.raises(LostBarrierError, match="skips a measurement"):
                add_up(driver)
        driver.begin_round(0)
        driver.end_round()
        found = add_up(driver)
        driver.close()
        return found

    assert on_ranks(3, work, wire="shared-memory", survive=True) == [(7, (0, 1, 2))] * 3


def test_a_leaf_sends_a_vector_once_and_receives_it_once() -> None:
    pieces: Counter[tuple[int, int]] = Counter()

    def work(world: World) -> None:
        driver = link(world, nx.lollipop_graph(3, 1))
        before_each_message(
            driver, lambda to, words: pieces.update([(world.rank, to.neighbor)] * (words[0] == "piece"))
        )
        add_up(driver)
        driver.close()

    on_ranks(4, work, wire="shared-memory", survive=True)
    vector, tree = len(split_into_pieces(torch.zeros(LENGTH))), nx.Graph([(0, 1), (0, 2), (2, 3)])
    assert pieces == dict.fromkeys(tree.to_directed().edges, vector)


@for_each_row(("graph", "most"), [(nx.complete_graph(48), 2), (nx.cycle_graph(9), 2), (nx.star_graph(5), 5)])
def test_a_node_has_few_children_where_the_graph_allows_it(graph: nx.Graph, most: int) -> None:
    parents = choose_parents(0, {node: sorted(graph[node]) for node in graph})
    edges = [(child, parent) for child, parent in parents.items() if parent is not None]
    assert nx.is_tree(nx.Graph(edges))
    assert len(edges) == len(graph) - 1
    assert all(graph.has_edge(*edge) for edge in edges)
    assert max(Counter(parents.values()).values()) == most
