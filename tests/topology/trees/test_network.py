"""How graphs and matrices of links become the network that trees are planned on."""

import networkx as nx
import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.topology.trees.network import TreeNetwork, label_components
from tests.topology.trees.networks import build_network


def test_unknown_bandwidths_are_assumed_and_loops_and_parallel_edges_ignored() -> None:
    network = TreeNetwork.of_graph(nx.MultiGraph([(3, 2), (2, 2), (1, 0), (0, 1), (2, 0)]))
    assert network.edges.tolist() == [[0, 1], [0, 2], [2, 3]]
    assert network.rates.tolist() == [1e9] * 3
    assert network.uplinks.tolist() == [1.5e9] * 4


def test_an_edge_gets_its_slower_direction_and_zero_means_no_link() -> None:
    rates = np.array([[7, 5, 9], [3, np.inf, 4], [0, 6, 8]])
    network = TreeNetwork.of_matrices(nx.complete_graph(3), rates, [[0, 1, 0], [2, 0, 4], [0, 3, 0]])
    assert network.edges.tolist() == [[0, 1], [1, 2]]
    assert network.rates.tolist() == [3, 4]
    assert network.latencies.tolist() == [2, 4]
    assert network.uplinks.tolist() == [7, np.inf, 8]


def test_what_is_not_measured_counts_as_the_slowest_that_is() -> None:
    values = np.array([[1, 5, np.nan], [5, np.nan, 4], [np.nan, 4, 8]])
    network = TreeNetwork.of_matrices(nx.complete_graph(3), values, values)
    assert network.rates.tolist() == [5, 4, 4]
    assert network.latencies.tolist() == [5, 5, 4]
    assert network.uplinks.tolist() == [1, 1, 8]
    assert np.isnan(values).sum() == 3


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        (nx.Graph([(0, 1), (2, 3)]), "2 parts, with no path of edges from node 0 to node 2"),
        (nx.DiGraph([(0, 1), (1, 0)]), "found a directed graph"),
        (nx.Graph([(1, 2)]), r"the nodes \[1, 2\]"),
        (nx.Graph(), "at least one"),
    ],
)
def test_an_unfit_graph_is_refused_in_one_line(graph: nx.Graph, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as raised:
        TreeNetwork.of_graph(graph)
    assert "\n" not in str(raised.value)


def test_unfit_matrices_are_refused() -> None:
    graph = nx.path_graph(3)
    with pytest.raises(ConfigError, match="no path of links with a bandwidth above 0 from node 0 to node 2"):
        build_network(graph, [[1, 1, 1], [1, 1, 0], [1, 1, 1]])
    with pytest.raises(ConfigError, match="3 parts"):
        build_network(graph, uplinks=[1, 0, 1])
    with pytest.raises(ConfigError, match="found -1 among the latencies"):
        build_network(graph, latencies=-1)
    with pytest.raises(ConfigError, match=r"shape \(2, 2\); required: \(3, 3\)"):
        TreeNetwork.of_matrices(graph, np.ones((2, 2)), np.ones((3, 3)))


@pytest.mark.parametrize("edges", [0, 30, 50, 100, 1500])
def test_components_are_those_of_networkx(edges: int) -> None:
    graph = nx.gnm_random_graph(60, edges, seed=edges)
    lowest = [min(nx.node_connected_component(graph, node)) for node in graph]
    expected = np.unique(lowest, return_inverse=True)[1].tolist()
    assert label_components(60, np.array(graph.edges)).tolist() == expected
