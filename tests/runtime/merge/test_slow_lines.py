"""Whose line a merge does not wait for, and that such a node passes nothing on."""

from math import nan

import networkx as nx
import pytest

from decentral.runtime.merge.slow_lines import choose_listeners
from decentral.runtime.transport.groups.spanning_tree import Adjacency, find_tree


@pytest.mark.parametrize(
    ("sending_s", "trained_s", "listeners"),
    [
        ([0.1, 0.1, 8.0], 15.0, [2]),
        ([0.1, 0.1, 8.0], 900.0, []),  # as at the end of a long run
        ([8.0, 9.0, 10.0], 15.0, []),
        ([0.0, 0.0, 1.0], 1.0, []),
        ([8.0, nan, 0.1], 15.0, [0]),
    ],
)
def test_only_a_line_that_is_slow_and_costs_much_is_spared(
    sending_s: list[float], trained_s: float, listeners: list[int]
) -> None:
    assert choose_listeners([[seconds, trained_s] for seconds in sending_s]) == listeners


@pytest.mark.parametrize(("graph", "is_leaf"), [(nx.complete_graph(7), True), (nx.star_graph(6), False)])
def test_a_spared_node_is_a_leaf_unless_it_connects_the_others(graph: nx.Graph, is_leaf: bool) -> None:
    adjacencies = {node: Adjacency(0, tuple(graph[node])) for node in graph}
    trees = [find_tree(node, adjacencies, [0]) for node in graph]
    assert sorted(child for tree in trees if tree for child in tree.children) == [
        node for node, tree in enumerate(trees) if tree and tree.parent is not None
    ]
    assert sum(len(tree.children) for tree in trees if tree) == 6
    assert trees[0] is not None
    assert (not trees[0].children) == is_leaf
