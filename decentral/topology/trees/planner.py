"""Packing spanning trees into a network, so that an all-reduce along them is as fast as the links allow.

    maximize    the sum of w_T over spanning trees T
    subject to  the sum of w_T over the trees that use an edge <= its bandwidth
                the sum of w_T deg_T(v) <= the uplink of v, for each node v

Of the packings near that optimum, one with shallow and few trees is taken.
"""

from dataclasses import replace

import numpy as np

from decentral.topology.trees.loads import TOLERANCE, bound_load, compute_loads, find_bottleneck_rate
from decentral.topology.trees.network import Integers, TreeNetwork, label_components
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.timing import compute_bit_s, compute_busiest_s

MIN_TREE_BUDGET = 8
MAX_SMALL_NODES = 32
MAX_SMALL_EDGES = 128
"""With `MAX_SMALL_NODES`, the size up to which a network is packed by column generation."""
MIN_EXCESS = 0.02
"""Share of the time that pipelining must be able to save to be used at all."""


def pack_trees(network: TreeNetwork) -> Packing:
    """Return weighted spanning trees for an all-reduce on a network, each rooted at its center.

    A complete graph gets its n stars and a ring its n paths, if they fit the bandwidths. Other graphs get up to
    max(n, 8) trees, or twice as many where fewer would be slower, and never more than 64. The result is deterministic,
    but may differ between versions of numpy and scipy, so one rank should plan for all.
    """
    if network.nodes == 1:
        return Packing(np.full((1, 1), -1), np.ones(1))
    network = _assume_limits(network)
    symmetric = _pack_symmetric(network)
    load = compute_loads(network, symmetric.parents, symmetric.weights).max() if symmetric else np.inf
    if symmetric and load <= TOLERANCE * bound_load(network):
        return add_pipelining(symmetric, network)
    packing = _search(network)
    # Balanced hops can make up for a higher load, as on a long ring with slightly unequal links.
    if symmetric and load < compute_bit_s(packing, network):
        packing = min(symmetric, packing, key=lambda candidate: compute_bit_s(candidate, network))
    return add_pipelining(packing, network)


def _assume_limits(network: TreeNetwork) -> TreeNetwork:
    """Return the network itself; or if links without any limit connect all nodes, these with assumed bandwidths."""
    is_free = np.isinf(network.rates) & np.isinf(network.uplinks)[network.edges].all(axis=1)
    if label_components(network.nodes, network.edges[is_free]).any():
        return network
    return TreeNetwork.of_edges(network.nodes, network.edges[is_free], network.latencies[is_free])


def _pack_symmetric(network: TreeNetwork) -> Packing | None:
    """Return the stars of a complete graph or the paths of a ring, with equal weights; None for other graphs."""
    nodes = network.nodes
    degrees = np.bincount(network.edges.ravel())
    if (degrees == nodes - 1).all():
        parents = np.where(np.eye(nodes, dtype=bool), -1, np.arange(nodes)[:, None])
    elif (degrees == 2).all():
        parents = _list_ring_paths(network)
    else:
        return None
    return Packing(parents, np.full(nodes, 1 / nodes))


def _list_ring_paths(network: TreeNetwork) -> Integers:
    """Return the (nodes, nodes) parents of the paths of a ring, of which the i-th has node i in its middle."""
    nodes = network.nodes
    neighbors = network.edges[:, ::-1].ravel()[np.argsort(network.edges.ravel(), kind="stable")].reshape(nodes, 2)
    order = [0, neighbors[0, 0]]
    while len(order) < nodes:
        order.append(neighbors[order[-1]].sum() - order[-2])
    places = np.argsort(order)
    ahead = (places - places[:, None]) % nodes  # (root, node)
    parents = np.array(order)[np.where(ahead <= nodes // 2, places - 1, places + 1) % nodes]
    return np.where(ahead > 0, parents, -1)


def _search(network: TreeNetwork) -> Packing:
    # These load scipy, which the complete graph and the ring do without.
    from decentral.topology.trees.column_generation import pack_by_columns
    from decentral.topology.trees.spanning import build_adjacency, center_trees, search_breadth_first
    from decentral.topology.trees.tree_budget import MAX_TREES, pack_within_budget

    max_trees = min(max(network.nodes, MIN_TREE_BUDGET), MAX_TREES)
    network = _normalize(network, max_trees)
    if len(network.edges) == network.nodes - 1:
        tree = search_breadth_first(build_adjacency(network.nodes, network.edges), 0)
        return Packing(center_trees(tree[None]), np.ones(1))
    is_small = network.nodes <= MAX_SMALL_NODES and len(network.edges) <= MAX_SMALL_EDGES
    pack = pack_by_columns if is_small else pack_within_budget
    return pack(network, max_trees, np.random.default_rng(0))


def _normalize(network: TreeNetwork, max_trees: int) -> TreeNetwork:
    """Return the network in units of its bottleneck bandwidth, without links that are too slow for any tree's part."""
    rates = np.minimum(network.rates, network.uplinks[network.edges].min(axis=1))
    unit = find_bottleneck_rate(replace(network, rates=rates))
    scaled = replace(network, rates=rates / unit, uplinks=network.uplinks / unit)
    # One tree of the fastest links carries at least this much, whatever its degrees.
    least_throughput = min(1, scaled.uplinks.min() / np.bincount(network.edges.ravel()).max())
    return scaled.select_edges(scaled.rates >= least_throughput / (8 * max_trees))


def add_pipelining(packing: Packing, network: TreeNetwork) -> Packing:
    """Return the packing with the numbers from which it counts its slices."""
    trees, children = np.nonzero(packing.parents >= 0)
    latency_s = network.latencies[network.find_edges(children, packing.parents[trees, children])].max()
    unpipelined_s = 8 * compute_bit_s(packing, network, slices=1)
    excess_s = unpipelined_s - compute_busiest_s(packing, network, 1)
    is_balanced = excess_s < MIN_EXCESS * unpipelined_s
    return replace(packing, excess_s_per_byte=0.0 if is_balanced else excess_s, latency_s=float(latency_s))
