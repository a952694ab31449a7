"""Paths and trees on a graph that is the network keep to its edges, and do not depend on the nodes' numbers."""

from itertools import pairwise, permutations

import networkx as nx
import numpy as np
import pytest

from decentral.errors import Notice
from decentral.topology.canonical_order import order_nodes
from decentral.topology.routing import ROUTED_BYTES
from tests.support.combinations import for_each
from tests.topology.graph_networks import build_backbone, build_barbell, shuffle_nodes, to_network

SYMMETRIC = [
    nx.cycle_graph(9),
    nx.star_graph(6),
    nx.petersen_graph(),
    nx.barbell_graph(4, 2),
    nx.complete_bipartite_graph(3, 4),
    nx.balanced_tree(2, 3),
    nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 4)),
    nx.convert_node_labels_to_integers(nx.hypercube_graph(4)),
    nx.Graph(nx.karate_club_graph().edges),
]


@for_each(graph=[*SYMMETRIC, build_backbone(12)])
def test_every_numbering_gives_the_same_graph_in_canonical_order(graph: nx.Graph) -> None:
    def put_in_order(seed: int) -> list[list[float]]:
        shuffled = shuffle_nodes(graph, seed)
        edges = [{j: (data.get("rate", 1.0),) for j, data in shuffled[i].items()} for i in range(len(graph))]
        return nx.to_numpy_array(shuffled, order_nodes(edges, [0.0] * len(graph)), weight="rate").tolist()

    assert all(put_in_order(seed) == put_in_order(0) for seed in range(1, 6))


@for_each(seed=range(4))
def test_neighbors_use_their_edge_and_others_the_fastest_path(seed: int) -> None:
    graph = build_backbone(10, seed)
    network = to_network(graph)
    for data in graph.edges.values():
        data["seconds"] = data["latency"] + 8 * ROUTED_BYTES / data["rate"]
    for pair in permutations(graph, 2):
        path = network.find_path(*pair)
        assert (path[0], path[-1]) == pair
        if graph.has_edge(*pair):
            assert len(path) == 2
        else:
            assert nx.path_weight(graph, path, "seconds") == pytest.approx(
                nx.shortest_path_length(graph, *pair, "seconds")
            )
        assert network.measure_path(path) == pytest.approx(
            (nx.path_weight(graph, path, "latency"), min(graph.edges[hop]["rate"] for hop in pairwise(path)) / 8)
        )


@for_each(seed=range(3), nbytes=[1e2, 1e8])
def test_all_candidates_are_spanning_trees_of_the_graph(seed: int, nbytes: float) -> None:
    graph = build_backbone(10, seed)
    for packing in to_network(graph).list_packings(nbytes):
        assert packing.weights.sum() == pytest.approx(1)
        for parents in packing.parents.tolist():
            tree = nx.Graph((child, parent) for child, parent in enumerate(parents) if parent >= 0)
            assert (len(tree), nx.is_tree(tree)) == (10, True)
            assert all(graph.has_edge(*edge) for edge in tree.edges)


def test_a_group_gets_relays_only_if_its_own_edges_do_not_connect_it() -> None:
    network = to_network(build_barbell())
    assert network.add_relays([0, 1, 4]) == [0, 1, 4]
    assert network.add_relays([2, 3]) == [1, 2, 3, 4]


def test_a_server_moves_to_the_center_unless_it_is_there() -> None:
    star = to_network(nx.star_graph([3, 0, 1, 2, 4]))
    assert star.server == 3
    with pytest.warns(Notice, match="swaps places with node 3"):
        assert np.array_equal(star.place_server().rates, to_network(nx.star_graph(4)).rates)
    assert to_network(nx.cycle_graph(5)).server == 0
