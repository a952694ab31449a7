"""The packing of a small network by column generation.

The linear program over some trees gives each edge a price, and any tree that costs less than 1 improves it. Without a
depth limit the cheapest tree is a minimum spanning tree, so the optimum is found. A limit needs a local search.
"""

from itertools import product

import numpy as np
from scipy.sparse import csgraph

from decentral.topology.trees.balancing import Balancer
from decentral.topology.trees.loads import TOLERANCE, bound_load, list_tree_edges
from decentral.topology.trees.network import Floats, Integers, TreeNetwork
from decentral.topology.trees.packing import Packing, compute_depths
from decentral.topology.trees.spanning import build_adjacency, center_trees, find_cheapest_trees
from decentral.topology.trees.weighting import WeightedTrees, weigh_trees

MAX_ROUNDS = 25
"""Linear programs for each depth limit."""
CHEAPEST_TREES = 16
"""Minimum spanning trees in a round: one for the prices, and the others for perturbed ones."""
GAP = 1.002
"""Factor of load that is not worth another round or another tree."""
INERTIAS = (0.03, -1e-9, 1e-9)
"""Share of a tree's cost that a change of level must save, in each pass of the search for shallow trees.

Large gains come first, or a node that others need as their parent would leave for a trifle. Then ties move too.
"""
REPAIRS = 6
"""Rounds of local search and new weights after trees were dropped."""


def pack_by_columns(network: TreeNetwork, max_trees: int, rng: np.random.Generator) -> Packing:
    """Return the shallowest packing that is within the tolerance of the best, thinned to about `max_trees` trees."""
    distances = csgraph.shortest_path(build_adjacency(network.nodes, network.edges), unweighted=True).astype(np.int64)
    first = _find_cheapest(network, 1 / network.rates, rng)
    best, pool = _generate(network, first, distances, None, bound_load(network), rng)
    for max_depth in range(distances.max(axis=1).min(), compute_depths(best.parents).max()):
        fitting = pool[compute_depths(pool).max(axis=1) <= max_depth]
        first = np.concatenate([fitting, _find_shallow(network, 1 / network.rates, distances, max_depth, rng)])
        shallow, _ = _generate(network, first, distances, max_depth, best.load, rng)
        if shallow.load <= TOLERANCE * best.load:
            best = shallow
            break
    few = _thin(network, best, max_trees, rng)
    return Packing(center_trees(few.parents), few.weights)


def _generate(
    network: TreeNetwork,
    pool: Integers,
    distances: Integers,
    max_depth: int | None,
    goal: float,
    rng: np.random.Generator,
) -> tuple[WeightedTrees, Integers]:
    """Return the best packing within a depth limit, and all trees that were tried, beginning with those of `pool`.

    Args:
        goal: a load that no packing is below.
    """
    for _ in range(MAX_ROUNDS):
        pool = np.unique(pool, axis=0)
        packed = weigh_trees(network, pool)
        if packed.load <= GAP * goal and not np.ptp(network.latencies):
            break
        trees = _find_cheapest(network, packed.prices, rng)
        if max_depth is not None:
            fitting = trees[compute_depths(trees).max(axis=1) <= max_depth]
            trees = np.concatenate([fitting, _find_shallow(network, packed.prices, distances, max_depth, rng)])
        is_useful = GAP * packed.prices[list_tree_edges(network, trees)].sum(axis=1) < 1
        if not is_useful.any():
            break
        pool = np.concatenate([pool, trees[is_useful]])
    return packed, pool


def _perturb(network: TreeNetwork, prices: Floats, count: int, rng: np.random.Generator) -> Floats:
    """Return (count, nodes, nodes) costs, infinite without an edge: first the prices, then ever noisier ones."""
    # Most prices are 0. The noise breaks those ties, in favor of fast links.
    noise = rng.random((count, len(prices))) * (1 / np.sqrt(network.rates) + 0.01)
    noisy = prices + noise * np.geomspace(1e-3, 1, count)[:, None] * (prices.mean() + 1e-6) / noise.mean()
    noisy[0] = prices + 1e-9 * noise[0]
    costs = np.full((count, network.nodes, network.nodes), np.inf)
    low, high = network.edges.T
    costs[:, low, high] = noisy
    costs[:, high, low] = noisy
    return costs


def _find_cheapest(network: TreeNetwork, prices: Floats, rng: np.random.Generator) -> Integers:
    return find_cheapest_trees(_perturb(network, prices, CHEAPEST_TREES, rng))


def _find_shallow(
    network: TreeNetwork, prices: Floats, distances: Integers, max_depth: int, rng: np.random.Generator
) -> Integers:
    """Return cheap trees of at most `max_depth`, some from each root that has such trees.

    Levels determine a tree: each node takes its cheapest neighbor of a lower level. They begin as the distances from
    the root, and one node after another moves to the level at which the whole tree is cheapest.
    """
    roots = np.flatnonzero(distances.max(axis=1) <= max_depth)
    roots = np.resize(roots, max(2 * len(roots), CHEAPEST_TREES))
    costs = _perturb(network, prices, len(roots), rng)
    levels = distances[roots]
    choices = np.arange(1, max_depth + 1)[:, None]
    for inertia, node in product(INERTIAS if max_depth > 1 else (), rng.permutation(network.nodes)):
        without = _mask_costs(costs, levels)
        without[:, :, node] = np.inf
        others = without.min(axis=2)[:, None]  # (roots, 1, nodes)
        links = costs[:, None, node]
        totals = np.where(levels[:, None] > choices, np.minimum(others, links), others)  # (roots, choices, nodes)
        is_above = (levels[:, None] < choices) & (np.arange(network.nodes) != node)
        totals[:, :, node] = np.where(is_above, links, np.inf).min(axis=2)
        totals[np.arange(len(roots)), :, roots] = 0
        tree_costs = totals.sum(axis=2) * (1 + inertia * (levels[:, node, None] != choices.T))
        levels[:, node] = np.where(roots == node, 0, 1 + tree_costs.argmin(axis=1))
    return np.where(levels > 0, _mask_costs(costs, levels).argmin(axis=2), -1)


def _mask_costs(costs: Floats, levels: Integers) -> Floats:
    """Return (roots, child, parent) costs that are infinite unless the parent has a lower level than the child."""
    return np.where(levels[:, None, :] < levels[:, :, None], costs, np.inf)


def _thin(network: TreeNetwork, packed: WeightedTrees, max_trees: int, rng: np.random.Generator) -> WeightedTrees:
    """Drop the lightest trees: those that are hardly missed, and down to `max_trees` if that is within the tolerance.

    Twice as many may stay where it is not.
    """
    balancer = Balancer(network, rng)
    goal = packed.load
    max_depth = int(compute_depths(packed.parents).max())
    while (count := len(packed.weights)) > 1:
        kept = min(count - 1, (count + 2 * max_trees) // 2)
        fewer = weigh_trees(network, packed.parents[np.argsort(-packed.weights, kind="stable")[:kept]])
        if count > max_trees:
            fewer = _repair(balancer, fewer, max_depth, goal)
        if count <= 2 * max_trees and fewer.load > goal * (TOLERANCE if count > max_trees else GAP**2):
            break
        packed = fewer
    return packed


def _repair(balancer: Balancer, packed: WeightedTrees, max_depth: int, goal: float) -> WeightedTrees:
    """Return the best packing that local search and new weights make of as many trees, stopping near a load."""
    best = packed
    for _ in range(REPAIRS):
        if best.load <= GAP**4 * goal:
            break
        parents = balancer.balance(packed.parents, packed.weights, max_depth, (8, 32))
        packed = weigh_trees(balancer.network, center_trees(parents))
        if packed.load < best.load:
            best = packed
    return best
