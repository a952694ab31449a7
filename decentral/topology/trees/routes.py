"""What a tree all-reduce knows of its network before the ranks meet: the edges, and perhaps their bandwidths."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Self
from zlib import crc32

import numpy as np
from numpy.typing import ArrayLike

from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.planner import pack_trees

if TYPE_CHECKING:
    import networkx as nx

ALIKE = 1.5
"""Measured bandwidths within this factor of the highest count as equal to it; the difference may be noise."""


@dataclass(frozen=True, eq=False)
class Routes:
    """The edges that gradients may use, and the trees that are packed into them.

    Attributes:
        given_graph: connected and undirected, with the nodes 0..n-1; None for the complete graph.
        network: the graph's links.
        has_bandwidths: whether the topology itself gives their bandwidths.
        is_auto: whether ranks are to measure bandwidths that are not known.
        chosen: trees that were chosen for a graph that is the network, in place of those for `network`.
    """

    given_graph: "nx.Graph | None"
    network: TreeNetwork
    has_bandwidths: bool = False
    is_auto: bool = False
    chosen: Packing | None = None

    @classmethod
    def of_graph(cls, graph: "nx.Graph", *, is_auto: bool = False) -> Self:
        """Return the routes of a graph whose bandwidths are not known; raise ConfigError if it is not connected."""
        return cls(graph, TreeNetwork.of_graph(graph), is_auto=is_auto)

    @staticmethod
    @lru_cache(maxsize=4)
    def of_complete_graph(nodes: int) -> "Routes":
        """Return the routes among nodes that all reach each other."""
        edges = np.stack(np.triu_indices(nodes, 1), axis=1)
        return Routes(None, TreeNetwork.of_edges(nodes, edges, np.zeros(len(edges))))

    @staticmethod
    def of_ring(nodes: int) -> "Routes":
        """Return the routes of the gallery's ring, for callers that cannot wait for the gallery's imports."""
        import networkx as nx

        return Routes.of_graph(nx.cycle_graph(nodes)) if nodes > 1 else Routes.of_complete_graph(nodes)

    @cached_property
    def graph(self) -> "nx.Graph":
        """The graph. The hook's default does not ask for it, so its first step does not wait for networkx's import."""
        import networkx as nx

        return nx.complete_graph(self.network.nodes) if self.given_graph is None else self.given_graph

    @property
    def needs_probes(self) -> bool:
        """Whether ranks must measure the links before they pack the trees."""
        return self.is_auto and not self.has_bandwidths and self.network.nodes > 2

    def with_links(self, rates: ArrayLike, latencies: ArrayLike) -> Self:
        """Return the routes with the topology's own `(n, n)` links, as in `TreeNetwork.of_matrices`."""
        return replace(self.assume_links(rates, latencies), has_bandwidths=True)

    def assume_links(self, rates: ArrayLike, latencies: ArrayLike) -> Self:
        """Return the routes with the links of a clock, an emulation or probes, unless the topology has its own."""
        network = self.network if self.has_bandwidths else TreeNetwork.of_matrices(self.graph, rates, latencies)
        return replace(self, network=network, chosen=None)

    def with_probes(self, rates: ArrayLike, latencies: ArrayLike) -> Self:
        """Return the routes with what pairs of nodes have measured, one pair at a time; NaN where they have not.

        A probe cannot tell a link from an uplink. So a node's fastest link is taken for the uplink that all share.
        """
        measured = np.array(rates, np.float64)
        np.fill_diagonal(measured, 0)
        highest = np.nanmax(measured)
        measured[measured * ALIKE > highest] = highest
        np.fill_diagonal(measured, np.nanmax(measured, axis=1))
        return self.assume_links(measured, latencies)

    def select(self, neighbors: Mapping[int, Collection[int]]) -> "Routes":
        """Return the routes among some of the nodes, numbered in the given order. New edges count as the slowest."""
        import networkx as nx

        graph = nx.Graph({node: [*others] for node, others in neighbors.items()})
        if nx.utils.edges_equal(graph.edges, self.graph.edges) and len(graph) == len(self.graph):
            return self
        network = self.network
        rates, latencies = np.full((2, network.nodes, network.nodes), np.nan)
        for first, second in (network.edges.T, network.edges.T[::-1]):
            rates[first, second] = network.rates
            latencies[first, second] = network.latencies
        np.fill_diagonal(rates, network.uplinks)
        kept = np.ix_([*neighbors], [*neighbors])
        graph = nx.relabel_nodes(graph, {node: place for place, node in enumerate(neighbors)})
        return Routes(graph, TreeNetwork.of_matrices(graph, rates[kept], latencies[kept]), has_bandwidths=True)

    @cached_property
    def packing(self) -> Packing:
        """The trees. Machines may differ in the last bits of a solver, so all ranks take those of the first."""
        return self.chosen or pack_trees(self.network)

    def describe(self) -> str:
        """Return a few words that differ between routes with other edges or bandwidths."""
        network = self.network
        arrays = (network.edges.astype("<i8"), network.rates, network.latencies, network.uplinks)
        checksum = crc32(b"".join(array.tobytes() for array in arrays))
        kind = "auto on " if self.needs_probes else ""
        return f"{kind}the graph {checksum:08x} of {network.nodes} nodes and {len(network.edges)} edges"
