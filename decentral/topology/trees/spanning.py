"""Single spanning trees, as each node's parent with -1 at the root: breadth-first, cheapest, and centered ones."""

import numpy as np
from scipy.sparse import csgraph, csr_array

from decentral.topology.trees.network import Floats, Integers
from decentral.topology.trees.packing import compute_depths


def build_adjacency(nodes: int, edges: Integers) -> csr_array:
    """Return the symmetric sparse matrix that holds, for each of (m, 2) edges, its index plus one."""
    low, high = edges.T.astype(np.int32)
    numbers = np.tile(np.arange(1.0, len(edges) + 1), 2)
    return csr_array((numbers, (np.concatenate([high, low]), np.concatenate([low, high]))), shape=(nodes, nodes))


def search_breadth_first(adjacency: csr_array, root: int) -> Integers:
    """Return the parents of a breadth-first tree of a connected graph."""
    _, parents = csgraph.breadth_first_order(adjacency, root)
    return np.asarray(np.maximum(parents, -1), dtype=np.int64)


def find_cheapest_edges(nodes: int, edges: Integers, costs: Floats) -> Integers:
    """Return the indices of the edges of a minimum spanning tree. Of equal costs, the earlier edge is preferred."""
    order = np.argsort(costs, kind="stable")
    # Ranks stand for the costs, since scipy takes a cost of 0 for a missing edge.
    ranks = csr_array((np.arange(1.0, len(edges) + 1), tuple(edges[order].T.astype(np.int32))), shape=(nodes, nodes))
    return np.asarray(order[csgraph.minimum_spanning_tree(ranks, overwrite=True).data.astype(np.int64) - 1])


def find_cheapest_trees(costs: Floats) -> Integers:
    """Return the centered minimum spanning trees of (graphs, nodes, nodes) costs, infinite where there is no edge.

    This is Prim's algorithm on many small graphs at once.
    """
    graphs = np.arange(len(costs))
    parents = np.zeros(costs.shape[:2], dtype=np.int64)
    parents[:, 0] = -1
    is_outside = parents == 0
    nearest = costs[:, 0].copy()
    for _ in range(costs.shape[1] - 1):
        added = np.where(is_outside, nearest, np.inf).argmin(axis=1)
        is_outside[graphs, added] = False
        is_nearer = is_outside & (costs[graphs, added] < nearest)
        nearest = np.where(is_nearer, costs[graphs, added], nearest)
        parents = np.where(is_nearer, added[:, None], parents)
    return center_trees(parents)


def center_trees(parents: Integers) -> Integers:
    """Return (trees, nodes) trees with each root moved to where the depth is least. A root that is a center stays."""
    depths = compute_depths(parents)
    deepest = depths.argmax(axis=1)
    # A deepest node ends a longest path, and the centers lie on its way to the root.
    diameters = compute_depths(_move_roots(parents, deepest)).max(axis=1)
    steps = np.minimum((diameters + 1) // 2, depths.max(axis=1))
    centers = deepest
    for step in range(steps.max()):
        centers = np.where(step < steps, parents[np.arange(len(parents)), centers], centers)
    return _move_roots(parents, centers)


def _move_roots(parents: Integers, roots: Integers) -> Integers:
    moved = parents.copy()
    for tree, node in zip(moved, roots.tolist(), strict=True):
        parent = -1
        while node >= 0:
            former_parent = int(tree[node])
            tree[node] = parent
            parent = node
            node = former_parent
    return moved
