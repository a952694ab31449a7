"""The links on which spanning trees are planned and timed: edges with bandwidth and latency, and the nodes' uplinks."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Self

import numpy as np
from numpy.typing import ArrayLike, NDArray

from decentral.errors import ConfigError

if TYPE_CHECKING:
    import networkx as nx

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

ASSUMED_RATE = 1e9
"""Bits per second of a link whose bandwidth is unknown."""


@dataclass(frozen=True)
class TreeNetwork:
    """A connected undirected graph of full-duplex links."""

    nodes: int
    edges: Integers  # (m, 2) with i < j, sorted
    rates: Floats  # (m,) bit/s in each direction; infinite for no limit
    latencies: Floats  # (m,) seconds one way
    uplinks: Floats  # (nodes,) bit/s that all links of a node share in each direction; infinite for no limit

    @classmethod
    def of_graph(cls, graph: "nx.Graph") -> Self:
        """Return the network of a graph of the nodes 0..n-1 whose bandwidths are unknown. Self-loops are ignored.

        Raises:
            ConfigError: the graph is directed or not connected, or has other nodes.
        """
        edges = _list_edges(graph)
        return cls.of_edges(len(graph), edges, np.zeros(len(edges)))

    @classmethod
    def of_edges(cls, nodes: int, edges: Integers, latencies: Floats) -> Self:
        """Return a network of sorted edges with assumed bandwidths: 1 Gbit/s a link, times the mean degree an uplink.

        Trees that are planned for these are good both where the links limit and where the uplinks do.
        """
        mean_degree = max(2 * len(edges) / nodes, 1)
        rates = np.full(len(edges), ASSUMED_RATE)
        return cls(nodes, edges, rates, latencies, np.full(nodes, mean_degree * ASSUMED_RATE))

    @classmethod
    def of_matrices(cls, graph: "nx.Graph", rates: ArrayLike, latencies: ArrayLike) -> Self:
        """Return the network of a graph of the nodes 0..n-1 with given links. An edge gets its slower direction.

        Args:
            graph: the edges that may be used.
            rates: (n, n) bit/s by sender and receiver, with the uplinks on the diagonal. 0 means no link. NaN means
                not measured, and stands for the slowest measured link, or on the diagonal for the slowest uplink.
            latencies: (n, n) seconds one way. NaN stands for the largest measured latency.

        Raises:
            ConfigError: the graph or its usable links are not connected, or a matrix is invalid.
        """
        edges = _list_edges(graph)
        nodes = len(graph)
        rate_matrix = _read_matrix(rates, nodes, "bandwidths")
        latency_matrix = _read_matrix(latencies, nodes, "latencies")
        is_link = ~np.eye(nodes, dtype=bool)
        uplinks = _fill_rates(rate_matrix.diagonal())
        rate_matrix[is_link] = _fill_rates(rate_matrix[is_link])
        is_unknown = np.isnan(latency_matrix)
        latency_matrix[is_unknown] = latency_matrix[is_link & ~is_unknown].max(initial=0)
        low, high = edges.T
        edge_rates = np.minimum(rate_matrix[low, high], rate_matrix[high, low])
        edge_latencies = np.maximum(latency_matrix[low, high], latency_matrix[high, low])
        usable = (edge_rates > 0) & (uplinks[edges] > 0).all(axis=1) & np.isfinite(edge_latencies)
        _require_connected(nodes, edges[usable], "links with a bandwidth above 0", "correct the bandwidths")
        return cls(nodes, edges[usable], edge_rates[usable], edge_latencies[usable], uplinks)

    def select_edges(self, kept: NDArray[np.bool_] | Integers) -> Self:
        """Return the network with only some of its edges, given as a mask or as ascending indices."""
        return replace(self, edges=self.edges[kept], rates=self.rates[kept], latencies=self.latencies[kept])

    def find_edges(self, first: Integers, second: Integers) -> Integers:
        """Return the index in `edges` of each pair of nodes, given in either order. Every pair must be an edge."""
        wanted = np.minimum(first, second) * self.nodes + np.maximum(first, second)
        indices = np.searchsorted(self._keys, wanted)
        assert (self._keys[indices] == wanted).all(), "a tree uses an edge that the network lacks"
        return indices

    @cached_property
    def _keys(self) -> Integers:
        """One ascending number for each edge, and a last one that is larger than that of any pair of nodes."""
        return np.append(self.edges[:, 0] * self.nodes + self.edges[:, 1], self.nodes**2)


def label_components(nodes: int, edges: Integers) -> Integers:
    """Return for each node the number of its component under (m, 2) edges without self-loops; node 0 has 0."""
    # These two cases cover the complete graph and the ring, whose first step then does not wait for scipy's import.
    if not len(edges):
        return np.arange(nodes)
    if np.bincount(edges.max(axis=1), minlength=nodes)[1:].all():  # each node has an edge to a lower one
        return np.zeros(nodes, np.int64)
    from scipy.sparse import coo_array
    from scipy.sparse.csgraph import connected_components

    adjacency = coo_array((np.ones(len(edges)), edges.T), shape=(nodes, nodes))
    return np.asarray(connected_components(adjacency, directed=False)[1])


def _list_edges(graph: "nx.Graph") -> Integers:
    """Return the sorted edges of a connected undirected graph, each once and without self-loops."""
    nodes = len(graph)
    if graph.is_directed():
        raise ConfigError("found a directed graph; spanning trees require an undirected one; use graph.to_undirected()")
    if not nodes or set(graph) != set(range(nodes)):
        raise ConfigError(
            f"found a graph with the nodes {list(graph)[:8]}; spanning trees require the nodes 0..n-1, at least one; "
            "number them with networkx.convert_node_labels_to_integers"
        )
    neighbors = [np.sort(np.fromiter(graph.adj[node], np.int64)) for node in range(nodes)]
    low = np.repeat(np.arange(nodes), [len(row) for row in neighbors])
    high = np.concatenate(neighbors)
    edges = np.stack([low, high], axis=1)[low < high]
    _require_connected(nodes, edges, "edges", "add an edge between the parts")
    return edges


def _require_connected(nodes: int, edges: Integers, kind: str, remedy: str) -> None:
    labels = label_components(nodes, edges)
    if labels.any():
        apart = np.flatnonzero(labels)[0]
        raise ConfigError(
            f"found a graph of {labels.max() + 1} parts, with no path of {kind} from node 0 to node {apart}; "
            f"an all-reduce requires a connected graph; {remedy}"
        )


def _read_matrix(values: ArrayLike, nodes: int, name: str) -> Floats:
    matrix = np.array(values, dtype=np.float64)
    if matrix.shape != (nodes, nodes):
        raise ConfigError(
            f"found {name} of shape {matrix.shape}; required: ({nodes}, {nodes}); give a row and a column for each node"
        )
    if (matrix < 0).any():
        raise ConfigError(f"found {np.nanmin(matrix):g} among the {name}; required: 0 or more; correct that entry")
    return matrix


def _fill_rates(rates: Floats) -> Floats:
    """Return bandwidths in which NaN is replaced by the slowest measured one, or by no limit if none is measured."""
    return np.where(np.isnan(rates), rates[rates > 0].min(initial=np.inf), rates)
