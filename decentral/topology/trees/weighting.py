"""The best weights of given trees: the linear program that maximizes their sum within all bandwidths.

Bandwidths must be in a unit in which that sum is not far from 1, since the solver's tolerances are absolute.
"""

from dataclasses import dataclass

import numpy as np
from scipy.optimize import linprog
from scipy.sparse import csr_array

from decentral.topology.trees.loads import list_tree_edges
from decentral.topology.trees.network import Floats, Integers, TreeNetwork

LATENCY_PENALTY = 0.01
"""Share of a tree's value that it loses if all its edges have the network's largest latency."""
MAX_ROWS = 400
"""Constraints that enter the program at once. Of many, most are never tight."""
MAX_SOLVES = 4
NEGLIGIBLE_WEIGHT = 1e-3


@dataclass(frozen=True)
class WeightedTrees:
    """Trees with the weights that are best for them."""

    parents: Integers  # (trees, nodes)
    weights: Floats  # (trees,) with sum 1
    load: float  # of the busiest edge or uplink
    prices: Floats  # (m,) dual cost of each edge with its uplinks; a tree that costs less than 1 would lower the load


def weigh_trees(network: TreeNetwork, parents: Integers) -> WeightedTrees:
    """Return those of (trees, nodes) trees that the best packing of them uses, with their weights."""
    edges = list_tree_edges(network, parents)
    usage = _tabulate_usage(network, edges)
    penalties = compute_latency_penalties(network)
    values = 1 - penalties[edges].sum(axis=1)
    # A tree's own limit keeps the program bounded while constraints are left out. Doubled, it takes no price.
    bounds = np.stack([np.zeros(len(parents)), 2 / usage.max(axis=0).toarray().ravel()], axis=1)
    loads = usage @ np.ones(len(parents))
    rows = _find_busiest(loads)
    for _ in range(MAX_SOLVES):
        solution = linprog(-values, usage[rows], np.ones(len(rows)), bounds=bounds, options={"presolve": False})
        assert solution.success, solution.message
        duals = np.zeros(len(loads))
        duals[rows] = np.maximum(-solution.ineqlin.marginals, 0)
        loads = usage @ solution.x
        if loads.max() < 1.001:
            break
        rows = np.union1d(rows, _find_busiest(loads))
    weights = np.where(solution.x > NEGLIGIBLE_WEIGHT * solution.x.max(), solution.x, 0)
    weights /= weights.sum()
    uplink_prices = duals[len(network.edges) :] / network.uplinks
    prices = duals[: len(network.edges)] / network.rates + uplink_prices[network.edges].sum(axis=1) + penalties
    return WeightedTrees(parents[weights > 0], weights[weights > 0], float((usage @ weights).max()), prices)


def compute_latency_penalties(network: TreeNetwork) -> Floats:
    """Return the small cost of each edge by which, of equally fast packings, that of lower latency wins."""
    extra_s = network.latencies - network.latencies.min()
    return np.asarray(LATENCY_PENALTY * extra_s / ((network.latencies.max() or 1) * (network.nodes - 1)))


def _tabulate_usage(network: TreeNetwork, edges: Integers) -> csr_array:
    """Return the (edges + nodes, trees) loads that each tree causes with a weight of 1."""
    ends = network.edges[edges].reshape(len(edges), -1)
    resources = np.concatenate([edges, len(network.edges) + ends], axis=1)
    bandwidths = np.concatenate([network.rates, network.uplinks])
    trees = np.arange(len(edges)).repeat(resources.shape[1])
    return csr_array((1 / bandwidths[resources.ravel()], (resources.ravel(), trees)), (len(bandwidths), len(edges)))


def _find_busiest(loads: Floats) -> Integers:
    used = np.flatnonzero(loads)
    return np.sort(used[np.argsort(-loads[used], kind="stable")[:MAX_ROWS]])
