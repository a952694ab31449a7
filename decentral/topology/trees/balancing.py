"""Local search that lowers the largest load of weighted trees by giving nodes other parents, within a depth limit.

It descends on the sum of load^p over all edges and uplinks, which for a large p follows the largest load.
"""

from collections.abc import Sequence

import numpy as np

from decentral.topology.trees.network import Floats, Integers, TreeNetwork
from decentral.topology.trees.packing import compute_depths
from decentral.topology.trees.spanning import build_adjacency

MAX_CANDIDATES = 8
"""Neighbors that a node considers as its parent at a time."""


class Balancer:
    """The weights that trees put on a network's edges and uplinks, and the moves that even out the loads."""

    def __init__(self, network: TreeNetwork, rng: np.random.Generator) -> None:
        self.network = network
        self.adjacency = build_adjacency(network.nodes, network.edges)
        self._rng = rng
        self._shares = np.zeros(len(network.edges))
        self._copies = np.zeros(network.nodes)
        self._scale = 1.0
        self._power = 1

    def balance(self, parents: Integers, weights: Floats, max_depth: int, powers: Sequence[int]) -> Integers:
        """Return (trees, nodes) trees after one pass over all of them for each exponent. The roots stay."""
        parents = parents.copy()
        self.clear()
        for tree, weight in zip(parents, weights, strict=True):
            self.add(tree, weight)
        for power in powers:
            self.set_power(power)
            for tree, weight in zip(parents, weights, strict=True):
                self._reparent(tree, weight, max_depth)
        return parents

    def clear(self) -> None:
        """Remove all trees from the loads."""
        self._shares[:] = 0
        self._copies[:] = 0

    def add(self, tree: Integers, weight: float) -> None:
        """Add a tree to the loads, or with a negative weight remove it."""
        children = np.flatnonzero(tree >= 0)
        self._shares[self.network.find_edges(children, tree[children])] += weight
        self._copies += weight * (np.bincount(tree[children], minlength=len(tree)) + (tree >= 0))

    def set_power(self, power: int, scale: float | None = None) -> None:
        """Set the exponent of the loads, a power of two, and the load that counts as 1: by default the largest."""
        self._power = power
        self._scale = scale or self.compute_load()

    def compute_load(self) -> float:
        """Return the largest load of an edge or an uplink."""
        return float(max((self._shares / self.network.rates).max(), (self._copies / self.network.uplinks).max()))

    def price_edges(self, edges: Integers, weight: float, added: float = 0) -> Floats:
        """Return what one more tree of a weight costs on some edges, after `added` such trees."""
        return self._price(self._shares[edges] + added * weight, weight, self.network.rates[edges])

    def price_uplinks(self, nodes: Integers, weight: float, added: Integers | int = 0) -> Floats:
        """Return what one more edge of a tree of a weight costs on some uplinks, after `added` such edges."""
        return self._price(self._copies[nodes] + added * weight, weight, self.network.uplinks[nodes])

    def _price(self, used: Floats, weight: float, bandwidths: Floats) -> Floats:
        unit = 1 / (bandwidths * self._scale)
        # The floor spares the processor subnormal numbers, which are slow; the ceiling prevents overflow.
        after = np.minimum(np.maximum((used + weight) * unit, 1e-3), 1e3)
        before = np.minimum(np.maximum(used * unit, 1e-3), 1e2)
        for _ in range(self._power.bit_length() - 1):
            after *= after
            before *= before
        return np.asarray(after - before)

    def _reparent(self, tree: Integers, weight: float, max_depth: int) -> None:
        """Move, in place, all nodes of a tree at once that find a cheaper parent on a lower level."""
        levels = self._draw_levels(tree, max_depth)
        nodes = np.flatnonzero(tree >= 0)
        neighbors, edges = self._draw_neighbors(nodes)
        rows, columns = np.nonzero((levels[neighbors] < levels[nodes, None]) & (neighbors != tree[nodes, None]))
        costs = np.full(neighbors.shape, np.inf)
        costs[rows, columns] = self.price_edges(edges[rows, columns], weight)
        costs += self.price_uplinks(np.arange(len(tree)), weight)[neighbors]
        rows = rows[np.diff(rows, prepend=-1) > 0]
        columns = costs[rows].argmin(axis=1)
        nodes = nodes[rows]
        old_parents = tree[nodes]
        old_edges = self.network.find_edges(nodes, old_parents)
        new_parents = neighbors[rows, columns]
        new_edges = edges[rows, columns]
        edge_gains = self.price_edges(old_edges, weight, -1) - self.price_edges(new_edges, weight)
        gains = edge_gains + self.price_uplinks(old_parents, weight, -1) - self.price_uplinks(new_parents, weight)
        moves = np.argsort(-gains, kind="stable")[: np.count_nonzero(gains >= 0)]
        # Nodes that leave or join the same parent change its price for each other.
        relief = self.price_uplinks(old_parents[moves], weight, -1 - _count_earlier(old_parents[moves]))
        burden = self.price_uplinks(new_parents[moves], weight, _count_earlier(new_parents[moves]))
        moves = moves[edge_gains[moves] + relief - burden >= 0]
        tree[nodes[moves]] = new_parents[moves]
        self._shares[old_edges[moves]] -= weight
        self._shares[new_edges[moves]] += weight
        np.subtract.at(self._copies, old_parents[moves], weight)
        np.add.at(self._copies, new_parents[moves], weight)

    def _draw_levels(self, tree: Integers, max_depth: int) -> Integers:
        """Return random levels up to `max_depth` that rise from parent to child.

        If every node takes any parent of a lower level, the result is again a tree within the depth limit.
        """
        depths = compute_depths(tree[None])[0]
        jumps = [np.where(tree >= 0, tree, np.arange(len(tree)))]  # the ancestors 1, 2, 4, ... levels up
        while 2 ** len(jumps) <= depths.max():
            jumps.append(jumps[-1][jumps[-1]])
        deepest = depths.copy()  # within each node's subtree
        for ancestors in jumps:
            np.maximum.at(deepest, ancestors, deepest.copy())
        # A node that sinks takes its whole subtree along, so high subtrees do so seldom.
        sinks = (self._rng.random(len(tree)) * (1 + deepest - depths) ** 2 < 1) & (tree >= 0)
        drops = sinks * (self._rng.random(len(tree)) * (max_depth - deepest + 1)).astype(np.int64)
        for ancestors in jumps:
            drops = np.maximum(drops, drops[ancestors])
        return np.asarray(depths + drops)

    def _draw_neighbors(self, nodes: Integers) -> tuple[Integers, Integers]:
        """Return (nodes, candidates) neighbors and the edges to them: a sample, if a node has many."""
        starts = self.adjacency.indptr[nodes, None]
        degrees = self.adjacency.indptr[nodes + 1, None] - starts
        count = min(degrees.max(), MAX_CANDIDATES)
        offsets = self._rng.integers(len(self._copies) ** 2, size=(len(nodes), 1))
        places = starts + (offsets + np.arange(count) * np.maximum(degrees // count, 1)) % degrees
        return self.adjacency.indices[places].astype(np.int64), self.adjacency.data[places].astype(np.int64) - 1


def _count_earlier(values: Integers) -> Integers:
    """Return for each value how often it occurs before its place."""
    order = np.argsort(values, kind="stable")
    counts = np.empty_like(values)
    counts[order] = np.arange(len(values)) - np.searchsorted(values[order], values[order])
    return counts
