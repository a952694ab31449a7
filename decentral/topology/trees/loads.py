"""What weighted trees ask of a network, and the least that any trees must ask.

A resource is an edge or, after all edges, a node's uplink. Its load is the seconds that it sends for each bit of the
message: the weights of the trees that use it, an uplink counting once for each of the tree's edges, over its bandwidth.
"""

import numpy as np

from decentral.topology.trees.network import Floats, Integers, TreeNetwork, label_components

TOLERANCE = 1.03
"""Factor of time within which the shallower of two packings is preferred."""


def list_tree_edges(network: TreeNetwork, parents: Integers) -> Integers:
    """Return the (trees, nodes - 1) indices in the network of the edges of trees with (trees, nodes) parents."""
    trees, children = np.nonzero(parents >= 0)
    return network.find_edges(children, parents[trees, children]).reshape(len(parents), network.nodes - 1)


def compute_loads(network: TreeNetwork, parents: Integers, weights: Floats) -> Floats:
    """Return the seconds for each bit of the message that each edge, and then each uplink, is busy."""
    edges = list_tree_edges(network, parents).ravel()
    edge_weights = weights.repeat(network.nodes - 1)
    shares = np.bincount(edges, edge_weights, len(network.edges))
    copies = np.bincount(network.edges[edges].ravel(), edge_weights.repeat(2), network.nodes)
    return np.concatenate([shares / network.rates, copies / network.uplinks])


def find_bottleneck_rate(network: TreeNetwork) -> float:
    """Return the largest bandwidth such that the edges with at least that bandwidth connect all of several nodes."""
    rates = np.unique(network.rates)
    low, high = 0, len(rates) - 1
    while low < high:
        middle = (low + high + 1) // 2
        if label_components(network.nodes, network.edges[network.rates >= rates[middle]]).any():
            high = middle - 1
        else:
            low = middle
    return float(rates[low])


def bound_load(network: TreeNetwork) -> float:
    """Return a lower bound on the largest load, in seconds a bit, of any packing into a network of several nodes.

    A tree has an edge at each node, 2 (n - 1) ends of edges in all, and k - 1 edges between any k groups of nodes. The
    groups that are tried are those which the edges above the bottleneck bandwidth connect.
    """
    nodes = network.nodes
    node_rates = np.minimum(network.uplinks, np.bincount(network.edges.ravel(), network.rates.repeat(2), nodes))
    groups = label_components(nodes, network.edges[network.rates > find_bottleneck_rate(network)])
    is_between = groups[network.edges[:, 0]] != groups[network.edges[:, 1]]
    between_groups = (len(np.unique(groups)) - 1) / network.rates[is_between].sum()
    return float(max(1 / node_rates.min(), 2 * (nodes - 1) / node_rates.sum(), between_groups))
