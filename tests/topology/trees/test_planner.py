"""Packed trees are near the optimum over all spanning trees, shallow where that is free, and few."""

import subprocess
import sys

import networkx as nx
import numpy as np
import pytest

from decentral.config.networks import Network
from decentral.topology.trees.loads import bound_load
from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.planner import pack_trees
from decentral.topology.trees.timing import compute_busiest_s, compute_sum_s
from launch.benchmarks.tree_packing import LARGE_BYTES, build_sites, draw_small_network, solve_over_all_trees
from tests.topology.trees.networks import build_network, check_packing, draw_network, renumber

SHAPES = {
    "path": nx.path_graph(7),
    "barbell": nx.barbell_graph(3, 1),
    "ring": nx.cycle_graph(6),
    "wheel": nx.wheel_graph(6),
    "complete": nx.complete_graph(7),
}


def check_near_optimum(network: TreeNetwork, seed: int) -> None:
    least_s = 8 * LARGE_BYTES * solve_over_all_trees(network)
    assert 8 * LARGE_BYTES * bound_load(network) <= 1.0001 * least_s
    for numbered in (network, renumber(network, seed)):
        packing = pack_trees(numbered)
        check_packing(packing, numbered)
        assert len(packing.weights) <= 16
        assert 0.9999 <= compute_sum_s(packing, numbered, LARGE_BYTES) / least_s <= 1.15


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.long] * (seed >= 8)) for seed in range(120)])
def test_random_small_networks_are_near_the_optimum(seed: int) -> None:
    check_near_optimum(draw_small_network(seed), seed)


@pytest.mark.diagonal
@pytest.mark.parametrize("has_uplinks", [False, True])
@pytest.mark.parametrize("decades", [0, 1, 6])
@pytest.mark.parametrize("shape", SHAPES)
def test_common_shapes_are_near_the_optimum(shape: str, decades: int, has_uplinks: bool) -> None:
    check_near_optimum(draw_network(SHAPES[shape], 0, decades, has_uplinks), 1)


def test_the_linear_program_of_the_tests_knows_closed_forms() -> None:
    assert solve_over_all_trees(build_network(nx.complete_graph(5), 1)) == pytest.approx(2 / 5)
    assert solve_over_all_trees(build_network(nx.cycle_graph(5), np.inf, 1)) == pytest.approx(8 / 5)


@pytest.mark.parametrize("nodes", [1, 2, 3, 8, 100])
def test_a_complete_graph_gets_its_stars(nodes: int) -> None:
    for network in (
        TreeNetwork.of_graph(nx.complete_graph(nodes)),
        build_network(nx.complete_graph(nodes), np.inf, 1e8),
    ):
        packing = pack_trees(network)
        assert packing.parents.tolist() == [[-1 if v == root else root for v in range(nodes)] for root in range(nodes)]
        assert packing.weights.tolist() == [1 / nodes] * nodes
        assert packing.depth == min(nodes - 1, 1)
        assert (compute_sum_s(packing, network, 100) == 0) == (nodes == 1)


def test_stars_are_planned_without_a_solver_networkx_or_torch() -> None:
    script = """
import sys, numpy as np
from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.planner import pack_trees
pack_trees(TreeNetwork.of_edges(5, np.argwhere(np.triu(np.ones((5, 5)), 1)), np.zeros(10)))
assert not {"scipy.optimize", "networkx", "torch"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("nodes", [4, 7, 32])
def test_a_ring_gets_its_paths(nodes: int) -> None:
    network = renumber(TreeNetwork.of_graph(nx.cycle_graph(nodes)), 0)
    packing = pack_trees(network)
    check_packing(packing, network)
    assert packing.parents.argmin(axis=1).tolist() == list(range(nodes))
    assert compute_busiest_s(packing, network, 10**9) == pytest.approx(8 * (nodes - 1) / nodes)


@pytest.mark.parametrize(
    ("graph", "depth"),
    [
        (nx.wheel_graph(8), 2),  # the one tree of depth 1 leaves the rim idle
        (nx.hypercube_graph(3), 3),
        (nx.grid_2d_graph(3, 3, periodic=True), 2),
        (nx.barbell_graph(4, 0), 2),
        pytest.param(nx.grid_2d_graph(8, 8, periodic=True), 8, marks=pytest.mark.long),
        pytest.param(nx.hypercube_graph(6), 7, marks=pytest.mark.long),
        pytest.param(nx.grid_2d_graph(32, 32, periodic=True), 33, marks=pytest.mark.long),
    ],
)
def test_trees_are_shallow_where_that_is_free(graph: nx.Graph, depth: int) -> None:
    assert pack_trees(build_network(graph)).depth <= depth


def test_fast_unequal_links_between_equal_uplinks_give_stars() -> None:
    rates = np.random.default_rng(0).uniform(1e9, 1e10, (6, 6))
    assert pack_trees(build_network(nx.complete_graph(6), rates, 1e9)).depth == 1


def test_two_sites_use_all_links_between_them() -> None:
    table = Network(preset="two-sites").read(8)
    network = TreeNetwork.of_matrices(nx.complete_graph(8), table.rates, table.latencies)
    packing = pack_trees(network)
    assert packing.depth == 2
    assert compute_busiest_s(packing, network, 10**6) == pytest.approx(8e6 / (16 * 20e6), rel=0.03)


@pytest.mark.parametrize("far", [1, 2, 3])
def test_of_equally_fast_trees_those_of_lower_latency_are_taken(far: int) -> None:
    latencies = np.full((4, 4), 0.001)
    latencies[0, far] = 0.1
    network = build_network(nx.complete_graph(4), np.inf, [1e6, 1e9, 1e9, 1e9], latencies)
    assert far not in pack_trees(network).list_neighbors(0)


def test_a_network_without_limits_is_planned_as_its_graph() -> None:
    graph = nx.wheel_graph(5)
    assert pack_trees(build_network(graph, np.inf)).to_json() == pack_trees(TreeNetwork.of_graph(graph)).to_json()


def test_a_limited_link_is_avoided_if_unlimited_ones_suffice() -> None:
    rates = np.full((5, 5), np.inf)
    rates[0, 1] = 1e9
    network = build_network(nx.cycle_graph(5), rates)
    assert compute_sum_s(pack_trees(network), network, 10**9) == 0


@pytest.mark.parametrize(
    ("network", "factor"),
    [
        (TreeNetwork.of_graph(nx.random_regular_graph(4, 36, seed=0)), 1.06),
        pytest.param(TreeNetwork.of_graph(nx.random_regular_graph(4, 1000, seed=0)), 1.06, marks=pytest.mark.long),
        pytest.param(draw_network(nx.hypercube_graph(6), 0, 6, has_uplinks=True), 1.1, marks=pytest.mark.long),
        pytest.param(build_sites(200, 4), 1.06, marks=pytest.mark.long),
    ],
)
def test_large_networks_are_near_the_lower_bound(network: TreeNetwork, factor: float) -> None:
    packing = pack_trees(network)
    check_packing(packing, network)
    assert len(packing.weights) <= 64
    assert compute_busiest_s(packing, network, 1) <= factor * 8 * bound_load(network)


@pytest.mark.long
def test_a_long_ring_of_slightly_unequal_links_is_no_slower_than_with_its_paths() -> None:
    graph = nx.cycle_graph(100)
    network = draw_network(graph, 0, 0.1, has_uplinks=False)
    paths_s = compute_sum_s(pack_trees(TreeNetwork.of_graph(graph)), network, LARGE_BYTES)
    assert compute_sum_s(pack_trees(network), network, LARGE_BYTES) <= paths_s


@pytest.mark.parametrize("nodes", [6, pytest.param(40, marks=pytest.mark.long)])
def test_planning_is_deterministic(nodes: int) -> None:
    network = draw_network(nx.wheel_graph(nodes), 0, 1, has_uplinks=False)
    assert pack_trees(network).to_json() == pack_trees(network).to_json()
