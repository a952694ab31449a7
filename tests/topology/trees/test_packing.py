"""What a packing says about its trees, and its way through JSON."""

import networkx as nx
import numpy as np
import pytest

from decentral.topology.trees.packing import Packing
from decentral.topology.trees.planner import pack_trees
from tests.topology.trees.networks import build_network


def test_depths_neighbors_and_copies() -> None:
    packing = Packing(np.array([[1, -1, 1, 2], [-1, 0, 0, 0]]), np.array([0.75, 0.25]))
    assert packing.depths.tolist() == [[1, 0, 1, 2], [0, 1, 1, 1]]
    assert packing.depth == 2
    assert [packing.list_neighbors(node) for node in range(4)] == [[1, 2, 3], [0, 2], [0, 1, 3], [0, 2]]
    assert [packing.count_copies(node) for node in range(4)] == [1.5, 1.75, 1.75, 1]


def test_json_restores_a_packing_exactly() -> None:
    packing = pack_trees(build_network(nx.wheel_graph(4), uplinks=[1e9, 7e8, 3e9, 11e8], latencies=1 / 300))
    parsed = Packing.parse(packing.to_json())
    assert np.array_equal(parsed.parents, packing.parents)
    assert np.array_equal(parsed.weights, packing.weights)
    assert (parsed.excess_s_per_byte, parsed.latency_s) == (packing.excess_s_per_byte, 1 / 300)


@pytest.mark.parametrize("graph", [nx.complete_graph(1), nx.complete_graph(6), nx.cycle_graph(7), nx.cycle_graph(100)])
def test_balanced_hops_are_not_sliced(graph: nx.Graph) -> None:
    assert pack_trees(build_network(graph)).count_slices(10**12) == 1


def test_slices_grow_with_the_root_of_the_message_and_fall_with_latency() -> None:
    # A path of 5 takes 4 hops in place of 1, so 1 MB at 8 Mbit/s has an excess of 3 s.
    packing = pack_trees(build_network(nx.path_graph(5), 8e6, latencies=0.03 - 2e-4))
    assert [packing.count_slices(nbytes) for nbytes in (0, 100, 10**6, 4 * 10**6, 10**9)] == [1, 1, 10, 20, 64]
    assert pack_trees(build_network(nx.path_graph(5), 8e6, latencies=0.75)).count_slices(10**6) == 2
