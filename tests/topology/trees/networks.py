"""Networks for the tests of spanning trees, and the check that every packing must pass."""

import networkx as nx
import numpy as np
import pytest
from numpy.typing import ArrayLike

from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.packing import Packing


def build_network(
    graph: nx.Graph, rates: ArrayLike = 1e9, uplinks: ArrayLike = np.inf, latencies: ArrayLike = 0.0
) -> TreeNetwork:
    """Return the network of a graph with any labels. Each quantity is one value, or is given for all nodes or pairs."""
    shape = (len(graph), len(graph))
    matrix = np.full(shape, rates, dtype=float)
    np.fill_diagonal(matrix, uplinks)
    return TreeNetwork.of_matrices(nx.convert_node_labels_to_integers(graph), matrix, np.full(shape, latencies))


def draw_network(graph: nx.Graph, seed: int, decades: float, has_uplinks: bool) -> TreeNetwork:
    """Return the network of a graph with random bandwidths that span so many powers of ten."""
    rng = np.random.default_rng(seed)
    rates = np.triu(1e6 * 10 ** rng.uniform(0, decades, (len(graph), len(graph))), 1)
    uplinks = 2e6 * 10 ** rng.uniform(0, decades, len(graph))
    return build_network(graph, rates + rates.T, uplinks if has_uplinks else np.inf)


def renumber(network: TreeNetwork, seed: int) -> TreeNetwork:
    """Return the same network with its nodes in a random order."""
    numbers = np.random.default_rng(seed).permutation(network.nodes)
    edges = np.sort(numbers[network.edges], axis=1)
    order = np.lexsort(edges.T[::-1])
    uplinks = network.uplinks[np.argsort(numbers)]
    return TreeNetwork(network.nodes, edges[order], network.rates[order], network.latencies[order], uplinks)


def check_packing(packing: Packing, network: TreeNetwork) -> None:
    """Assert that every tree spans the network, uses only its edges and is rooted at a center, and that weights fit."""
    edges = set(map(tuple, network.edges.tolist()))
    assert packing.weights.sum() == pytest.approx(1)
    assert packing.weights.min() > 0
    for parents, depths, _ in zip(packing.parents.tolist(), packing.depths.tolist(), packing.weights, strict=True):
        tree = nx.empty_graph(network.nodes)
        tree.add_edges_from((child, parent) for child, parent in enumerate(parents) if parent >= 0)
        assert nx.is_tree(tree)
        assert {tuple(sorted(edge)) for edge in tree.edges} <= edges
        assert dict(enumerate(depths)) == nx.shortest_path_length(tree, parents.index(-1))
        diameter = nx.eccentricity(tree, int(np.argmax(depths)))
        assert max(depths) == (diameter + 1) // 2
