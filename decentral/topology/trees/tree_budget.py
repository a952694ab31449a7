"""The packing of a large network with a fixed budget of trees.

Candidates are sets of trees with equal weights: breadth-first trees that are balanced within ever larger depth limits,
and trees that are grown one after another along the least loaded edges. Here depth costs time even with the most
slices, so candidates are compared by their pipelined time.
"""

from collections.abc import Callable

import numpy as np

from decentral.topology.trees.balancing import Balancer
from decentral.topology.trees.loads import TOLERANCE, bound_load, compute_loads
from decentral.topology.trees.network import Integers, TreeNetwork, label_components
from decentral.topology.trees.packing import Packing, compute_depths
from decentral.topology.trees.spanning import build_adjacency, center_trees, find_cheapest_edges, search_breadth_first
from decentral.topology.trees.timing import compute_bit_s
from decentral.topology.trees.weighting import weigh_trees

MAX_TREES = 64
EXTRA_DEPTHS = (0, 1, 2, 4, 8)
"""Depth limits that are tried, above the graph's radius."""
RADIUS_SEARCHES = 8
"""Roots that are chosen to find the graph's radius."""
FIRST_POWERS = (4, 8)
LAST_POWERS = (8, 16, 16, 32)
"""Exponents of the passes of local search."""
HOPELESS = 1.5
"""Factor above the best load at which a candidate is given up after its first passes."""
SHORTCUT_PRICES = (2.0, 0.1)
"""A grown tree takes an edge to become shallower if it costs at most so many times its cheapest edges' mean price."""
SAMPLED_DEGREE = 24
"""Mean degree of the random part of a dense graph in which a tree is grown."""


def pack_within_budget(network: TreeNetwork, max_trees: int, rng: np.random.Generator) -> Packing:
    """Return a packing of at most `max_trees` trees; or of twice as many, up to `MAX_TREES`, if that is much faster."""
    packing = _pack(network, max_trees, rng)
    load = compute_loads(network, packing.parents, packing.weights).max()
    if max_trees == MAX_TREES or load <= TOLERANCE**3 * bound_load(network):
        return packing
    larger = _pack(network, min(2 * max_trees, MAX_TREES), rng)
    return _choose([packing, larger], network, TOLERANCE**2, lambda packing: len(packing.weights))


def _pack(network: TreeNetwork, max_trees: int, rng: np.random.Generator) -> Packing:
    """Return the shallowest candidate of at most `max_trees` trees that is within the tolerance of the fastest."""
    balancer = Balancer(network, rng)
    # No packing loads the edges less than one in which each of the fastest edges is in one tree only.
    fastest_rates = np.sort(network.rates)[-max_trees * (network.nodes - 1) :]
    bound = max(bound_load(network), (network.nodes - 1) / fastest_rates.sum())
    samples = _sample_edges(balancer, max_trees, rng)
    loads: dict[Packing, float] = {}
    for shortcut_price in SHORTCUT_PRICES:
        grown = _grow_trees(balancer, samples, bound, shortcut_price, rng)
        loads |= _balance(balancer, grown, int(compute_depths(grown).max()), loads)
        if min(loads.values()) <= TOLERANCE**4 * bound:
            break
    loads |= _balance_shallow(balancer, max_trees, bound, loads, rng)
    # No candidate may be deeper than one whose load is as good: depth costs latency, which their times leave out.
    max_depth = min(packing.depth for packing, load in loads.items() if load <= TOLERANCE * min(loads.values()))
    shallow = [packing for packing in loads if packing.depth <= max_depth]
    chosen = _choose(shallow, network, TOLERANCE, lambda packing: packing.depth)
    weighted = weigh_trees(network, chosen.parents)
    variants = [chosen, Packing(weighted.parents, weighted.weights)]
    variants += [_weigh_equally(chosen.parents[:count]) for count in (1, 4, 16) if count < len(chosen.weights)]
    return _choose(variants, network, 1.01, lambda packing: len(packing.weights))


def _weigh_equally(parents: Integers) -> Packing:
    """Return the packing that gives each tree the same weight, with equal trees merged and the order kept."""
    _, firsts, counts = np.unique(parents, axis=0, return_index=True, return_counts=True)
    order = np.argsort(firsts)
    return Packing(parents[firsts[order]], counts[order] / len(parents))


def _choose(packings: list[Packing], network: TreeNetwork, tolerance: float, size: Callable[[Packing], int]) -> Packing:
    """Return the packing of least size among those whose time is within a factor of the fastest."""
    loads = {packing: compute_loads(network, packing.parents, packing.weights).max() for packing in packings}
    times: dict[Packing, float] = {}
    for packing in sorted(packings, key=loads.__getitem__):
        # The time is at least the load, and takes longer to compute.
        if loads[packing] <= tolerance * min(times.values(), default=np.inf):
            times[packing] = compute_bit_s(packing, network)
    fast = [packing for packing, time in times.items() if time <= tolerance * min(times.values())]
    return min(fast, key=lambda packing: (size(packing), times[packing]))


def _balance(
    balancer: Balancer, parents: Integers, max_depth: int, others: dict[Packing, float]
) -> dict[Packing, float]:
    """Return the packing that local search makes of trees, with its load; or none if it is far above others' loads."""
    weights = np.full(len(parents), 1 / len(parents))
    # Passes are cheap on few nodes, where each move also counts for more.
    repeats = int(np.clip(300 // balancer.network.nodes, 1, 3))
    parents = balancer.balance(parents, weights, max_depth, sorted(FIRST_POWERS * repeats))
    if balancer.compute_load() > HOPELESS * min(others.values(), default=np.inf):
        return {}
    parents = balancer.balance(parents, weights, max_depth, sorted(LAST_POWERS * repeats))
    return {_weigh_equally(center_trees(parents)): balancer.compute_load()}


def _balance_shallow(
    balancer: Balancer, count: int, bound: float, others: dict[Packing, float], rng: np.random.Generator
) -> dict[Packing, float]:
    """Return packings of `count` trees that began breadth-first, with their loads, while more depth lowers the load."""
    trees = _search_from_centers(balancer, count, rng)
    depths = compute_depths(trees).max(axis=1)
    loads: dict[Packing, float] = {}
    for max_depth in (depths.min() + extra for extra in EXTRA_DEPTHS):
        if min(others, key=others.__getitem__).depth <= max_depth and not loads:
            break
        previous_load = min(loads.values(), default=np.inf)
        loads |= _balance(balancer, np.resize(trees[depths <= max_depth], trees.shape), max_depth, others | loads)
        if loads and not TOLERANCE * bound < min(loads.values()) < previous_load / TOLERANCE:
            break
    return loads


def _search_from_centers(balancer: Balancer, count: int, rng: np.random.Generator) -> Integers:
    """Return breadth-first trees from `count` different roots that are as central as their earlier trees can tell."""
    nodes = balancer.network.nodes
    least_depths = np.zeros(nodes)  # lower bounds on the depth of each node's tree
    ties = rng.random(nodes)
    radius = nodes
    trees = []
    for index in range(count):
        # Once the radius is known, any root that may have it will do. Those of the lowest bounds lie close together,
        # and their trees would share the same edges.
        root = int((np.maximum(least_depths, radius if index >= RADIUS_SEARCHES else 0) + ties).argmin())
        trees.append(search_breadth_first(balancer.adjacency, root))
        distances = compute_depths(trees[-1][None])[0]
        radius = min(radius, int(distances.max()))
        if index < RADIUS_SEARCHES:
            from_farthest = search_breadth_first(balancer.adjacency, int(distances.argmax()))
            distances = np.maximum(distances, compute_depths(from_farthest[None])[0])
        least_depths = np.maximum(least_depths, distances)
        least_depths[root] = np.inf
    return np.stack(trees)


def _grow_trees(
    balancer: Balancer, samples: list[Integers], bound: float, shortcut_price: float, rng: np.random.Generator
) -> Integers:
    """Return a tree in each sample of edges, grown along those that the trees before it load least."""
    balancer.clear()
    balancer.set_power(8, bound)
    trees = []
    for edges in samples:
        trees.append(_grow(balancer, edges, 1 / len(samples), shortcut_price, rng))
        balancer.add(trees[-1], 1 / len(samples))
    return np.stack(trees)


def _sample_edges(balancer: Balancer, count: int, rng: np.random.Generator) -> list[Integers]:
    """Return for each of `count` trees the indices of edges that connect all nodes: all, or a part of a dense graph."""
    network = balancer.network
    parts = np.clip(2 * len(network.edges) // (SAMPLED_DEGREE * network.nodes), 1, count)
    samples = np.array_split(rng.permutation(len(network.edges)), parts)
    # Sparse cuts limit the packing, so every tree may choose among all edges of a cut that any sample has missed.
    # Three random edges of each node connect a dense cluster, and are likely to miss the cuts between clusters.
    starts = balancer.adjacency.indptr
    probes = balancer.adjacency.data[rng.integers(starts[:-1], starts[1:], (4, 3, network.nodes))].astype(np.int64) - 1
    is_shared = np.zeros(len(network.edges), dtype=bool)
    for sample in (*samples, *probes.reshape(len(probes), -1)):
        groups = label_components(network.nodes, network.edges[sample])
        if groups.any():
            is_shared |= groups[network.edges[:, 0]] != groups[network.edges[:, 1]]
    samples = [np.union1d(sample, np.flatnonzero(is_shared)) for sample in samples]
    return [samples[tree % parts] for tree in range(count)]


def _grow(
    balancer: Balancer, edges: Integers, weight: float, shortcut_price: float, rng: np.random.Generator
) -> Integers:
    """Return a breadth-first tree within a minimum spanning tree of some edges and those that cost little beside it."""
    network = balancer.network
    ends = network.edges[edges]
    costs = balancer.price_edges(edges, weight) + balancer.price_uplinks(np.arange(network.nodes), weight)[ends].sum(1)
    costs *= 1 + 0.01 * rng.random(len(edges))
    cheapest = find_cheapest_edges(network.nodes, ends, costs)
    is_allowed = costs <= shortcut_price * costs[cheapest].mean()
    is_allowed[cheapest] = True
    adjacency = build_adjacency(network.nodes, ends[is_allowed])
    tree = center_trees(search_breadth_first(adjacency, int(rng.integers(network.nodes)))[None])[0]
    return center_trees(search_breadth_first(adjacency, int(tree.argmin()))[None]).ravel()
