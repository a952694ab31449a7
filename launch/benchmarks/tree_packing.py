"""Speed and quality of the planner of spanning trees: `python -m launch.benchmarks.tree_packing`, about a minute.

For large graphs, it prints the wall time of planning, and the virtual time of an all-reduce divided by a lower bound.
For random graphs of up to seven nodes, it divides by the optimum of a linear program over all spanning trees.
"""

import argparse
import time
from collections.abc import Iterator
from itertools import combinations

import networkx as nx
import numpy as np
from scipy.optimize import linprog

from decentral.topology.trees.loads import bound_load
from decentral.topology.trees.network import Floats, TreeNetwork
from decentral.topology.trees.planner import pack_trees
from decentral.topology.trees.timing import compute_busiest_s, compute_sum_s

LARGE_BYTES = 10**12
"""A message so large that neither latency nor the overhead of stages counts."""


def draw_small_network(seed: int) -> TreeNetwork:
    """Return a connected network of 3 to 7 nodes with unequal links and shuffled numbers; odd seeds have uplinks."""
    rng = np.random.default_rng(seed)
    nodes = int(rng.choice([3, 4, 5, 6, 6, 7, 7, 7]))
    graph = nx.empty_graph(nodes)
    while not nx.is_connected(graph):
        graph = nx.gnp_random_graph(nodes, rng.uniform(0.3, 1.1), seed=int(rng.integers(2**31)))
    decades = rng.choice([0.3, 1, 2, 6])
    rates = np.triu(1e6 * 10 ** rng.uniform(0, decades, (nodes, nodes)), 1)
    rates += rates.T
    np.fill_diagonal(rates, 2e6 * 10 ** rng.uniform(0, decades, nodes) if seed % 2 else np.inf)
    return TreeNetwork.of_matrices(graph, rates, np.zeros((nodes, nodes)))


def solve_over_all_trees(network: TreeNetwork) -> float:
    """Return the least seconds for each bit of an all-reduce, by a linear program with a column for every tree."""
    incidence = (network.edges[:, :, None] == np.arange(network.nodes)) * np.array([[1], [-1]])
    incidence = incidence.sum(axis=1)  # (edges, nodes)
    subsets = np.array(list(combinations(range(len(network.edges)), network.nodes - 1)))
    # By Kirchhoff's theorem, n - 1 edges are a spanning tree if their reduced incidence matrix is regular.
    trees = subsets[np.abs(np.linalg.det(incidence[subsets][:, :, 1:])) > 0.5]
    uses = np.eye(len(network.edges))[trees].sum(axis=1)
    loads = np.concatenate([uses / network.rates, uses @ np.abs(incidence) / network.uplinks], axis=1).T
    unit = loads.max(axis=0).min()
    solution = linprog(-np.ones(len(trees)), loads / unit, np.ones(len(loads)), options={"presolve": False})
    return float(unit / -solution.fun)


def build_sites(nodes: int, links: int | None) -> TreeNetwork:
    """Return two complete graphs with links and uplinks of 1 and of 10 Gbit/s, joined by links of 20 to 200 Mbit/s.

    Args:
        nodes: of both sites together.
        links: between the sites; None for all pairs.
    """
    half = nodes // 2
    rates: Floats = np.random.default_rng(0).uniform(20e6, 200e6, (nodes, nodes))
    rates[:half, :half] = 1e9
    rates[half:, half:] = 1e10
    graph = nx.complete_graph(nodes) if links is None else nx.complete_graph(half)
    if links is not None:
        graph.add_edges_from(combinations(range(half, nodes), 2))
        graph.add_edges_from((node, half + node) for node in range(links))
    return TreeNetwork.of_matrices(graph, rates, np.zeros((nodes, nodes)))


def build_large_networks() -> Iterator[tuple[str, TreeNetwork]]:
    """Yield named networks of about 1,000 nodes."""
    torus = nx.convert_node_labels_to_integers(nx.grid_2d_graph(32, 32, periodic=True))
    yield "ring", TreeNetwork.of_graph(nx.cycle_graph(1000))
    yield "32 x 32 torus", TreeNetwork.of_graph(torus)
    yield "random 4-regular", TreeNetwork.of_graph(nx.random_regular_graph(4, 1000, seed=0))
    yield "complete", TreeNetwork.of_graph(nx.complete_graph(1000))
    yield "two sites, 1 link", build_sites(1000, 1)
    yield "two sites, 8 links", build_sites(1000, 8)
    yield "two sites, all links", build_sites(1000, None)


def print_large() -> None:
    """Print a row for each large network."""
    print("| graph | planning, wall s | depth | trees | busiest link / bound | time / bound |\n" + "|---" * 6 + "|")
    for name, network in build_large_networks():
        start = time.perf_counter()
        packing = pack_trees(network)
        planning_s = time.perf_counter() - start
        bound_s = 8 * LARGE_BYTES * bound_load(network)
        busiest = compute_busiest_s(packing, network, LARGE_BYTES) / bound_s
        ratio = compute_sum_s(packing, network, LARGE_BYTES) / bound_s
        print(f"| {name} | {planning_s:.1f} | {packing.depth} | {len(packing.weights)} | {busiest:.2f} | {ratio:.2f} |")


def print_small(graphs: int) -> None:
    """Print how far the packings of so many random small networks are from the optimum."""
    ratios, trees, planning_s = [], [], []
    for seed in range(graphs):
        network = draw_small_network(seed)
        start = time.perf_counter()
        packing = pack_trees(network)
        planning_s.append(time.perf_counter() - start)
        ratios.append(compute_sum_s(packing, network, LARGE_BYTES) / (8 * LARGE_BYTES * solve_over_all_trees(network)))
        trees.append(len(packing.weights))
    print(f"{graphs} small graphs: time / optimum {np.mean(ratios):.3f} on average, at worst {max(ratios):.3f}")
    print(f"trees: {np.mean(trees):.1f} on average, at most {max(trees)}; planning: at most {max(planning_s):.2f} s")


def main() -> None:
    """Print the figures of large and of small graphs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--graphs", type=int, default=200, help="number of random small graphs")
    graphs = parser.parse_args().graphs
    print_large()
    print_small(graphs)


if __name__ == "__main__":
    main()
