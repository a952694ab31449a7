"""A network whose only links are the edges of a graph: the paths of its messages, and its spanning trees.

Everything is computed in the canonical order of the nodes, so that it does not depend on how they are numbered.
"""

import warnings
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache
from itertools import combinations, pairwise
from math import inf

import networkx as nx
import numpy as np
from scipy.sparse import csgraph, csr_array

from decentral.config.networks import LinkTable
from decentral.errors import Notice, find_stack_level
from decentral.topology.canonical_order import order_nodes
from decentral.topology.trees.network import Floats, Integers, TreeNetwork
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.planner import add_pipelining, pack_trees

OUTSIDE = -1
Segment = tuple[int, int]
"""One direction of an edge, as sender and receiver; or of a node's uplink, with OUTSIDE in place of the other node."""

ROUTED_BYTES = 4e6
"""Paths are the fastest for a message of this size. One path for all sizes keeps a pair's messages in order."""
_LEAST_HOP_S = 1e-9  # of links without any limit, so that the path with the fewest hops wins
_MAX_ROOTS = 4
_FINER_SLICES = 4
_MAX_SERVERS = 32


class GraphNetwork:
    """The links of a connected graph.

    Args:
        rates: `(n, n)` bit/s by sender and receiver, 0 where there is no edge, with the uplinks on the diagonal.
        latencies: `(n, n)` seconds one way.
    """

    def __init__(self, rates: Floats, latencies: Floats) -> None:
        self.nodes = len(rates)
        self.rates = rates
        self.latencies = latencies
        self._is_edge = (rates > 0) & ~np.eye(self.nodes, dtype=bool)
        self.graph = nx.empty_graph(self.nodes)
        self.graph.add_edges_from(np.argwhere(self._is_edge).tolist())
        edges = [{j: (rates[i, j], latencies[i, j]) for j in self.graph[i]} for i in range(self.nodes)]
        self._order = np.array(order_nodes(edges, rates.diagonal().tolist()))
        self._places = np.argsort(self._order)

    @staticmethod
    def of_table(table: LinkTable) -> "GraphNetwork":
        """Return the network of a table. Equal tables share one, so that its paths and trees are planned once."""
        return _build_network(len(table.rates), np.array(table.rates).tobytes(), np.array(table.latencies).tobytes())

    @cached_property
    def segments(self) -> dict[Segment, float]:
        """The bytes per second of each direction of an edge or an uplink that has a limit."""
        rates = {(i, j): self.rates[i, j] for i, j in np.argwhere(self._is_edge).tolist()}
        for node in range(self.nodes):
            rates[node, OUTSIDE] = rates[OUTSIDE, node] = self.rates[node, node]
        return {segment: float(rate) / 8 for segment, rate in rates.items() if rate < inf}

    def find_path(self, sender: int, receiver: int) -> list[int]:
        """Return the nodes that a message passes, with both ends: over their edge, or else on the fastest path."""
        return [sender, receiver] if self._is_edge[sender, receiver] else self.find_fastest_path(sender, receiver)

    def find_fastest_path(self, sender: int, receiver: int) -> list[int]:
        """Return the nodes of the fastest path, which may go around a slow edge. One sender's paths form a tree."""
        parents = self._routed_trees[1][sender]
        path = [receiver]
        while path[-1] != sender:
            path.append(int(parents[path[-1]]))
        return path[::-1]

    def list_segments(self, path: Iterable[int]) -> list[tuple[Segment, float]]:
        """Return the uplinks and edges along a path, each with the latency that follows it."""
        segments = []
        for i, j in pairwise(path):
            segments += [((i, OUTSIDE), 0.0), ((i, j), float(self.latencies[i, j])), ((OUTSIDE, j), 0.0)]
        return segments

    def measure_path(self, path: Iterable[int]) -> tuple[float, float]:
        """Return the latency of a path in seconds, and the bytes per second of its slowest edge or uplink."""
        segments = self.list_segments(path)
        bytes_s = min((self.segments.get(segment, inf) for segment, _ in segments), default=inf)
        return sum(latency_s for _, latency_s in segments), bytes_s

    def compute_flows_s(self, paths: Sequence[list[int]], hops: Iterable[tuple[int, int]], nbytes: float) -> float:
        """Return the seconds of messages that flow at once: the busiest segment's time, and the longest latency.

        Args:
            paths: of all messages.
            hops: each edge, as often as it carries `nbytes`.
        """
        counts = Counter(segment for hop in hops for segment, _ in self.list_segments(hop))
        busiest_s = max((count * nbytes / self.segments.get(key, inf) for key, count in counts.items()), default=0.0)
        return busiest_s + max((self.measure_path(path)[0] for path in paths), default=0.0)

    def list_packings(self, nbytes: float) -> list[Packing]:
        """Return candidates for an all-reduce: the trees with the most bandwidth, and trees of the fastest paths.

        The latter have the most central nodes as their roots, alone or together. They win where latency counts.
        """
        if self.nodes == 1:
            return [self._packing]
        seconds, trees = self._search_paths(nbytes)
        roots = self._order[np.argsort(seconds.max(axis=1)[self._order], kind="stable")[:_MAX_ROOTS]]
        links = TreeNetwork.of_matrices(self.graph, self.rates, self.latencies)
        groups = [*roots[:, None], roots[:2], roots]
        shallow = (Packing(trees[group], np.full(len(group), 1 / len(group))) for group in groups)
        packings = [self._packing, *(add_pipelining(packing, links) for packing in shallow)]
        # Slices are counted as if each stage waited for the longest latency. Most stages do not, so more may be faster.
        finer = [replace(packing, latency_s=packing.latency_s / _FINER_SLICES**2) for packing in packings]
        return [*packings, *(packing for packing in finer if packing.count_slices(round(nbytes)) > 1)]

    def select(self, nodes: Sequence[int]) -> "GraphNetwork":
        """Return the network of the edges between some nodes, which are numbered in the given order."""
        cells = np.ix_(nodes, nodes)
        return _build_network(len(nodes), self.rates[cells].tobytes(), self.latencies[cells].tobytes())

    def keep_edges(self, graph: nx.Graph) -> "GraphNetwork":
        """Return the network with only the edges of a connected graph; all of it if the graph has other pairs too."""
        is_kept = nx.to_numpy_array(graph, range(self.nodes), weight=None) + np.eye(self.nodes) > 0
        if (is_kept & (self.rates == 0)).any():
            return self
        return _build_network(self.nodes, np.where(is_kept, self.rates, 0.0).tobytes(), self.latencies.tobytes())

    def add_relays(self, members: Sequence[int]) -> list[int]:
        """Return some nodes, and if their own edges do not connect them, also the nodes on the paths between them."""
        if nx.is_connected(self.graph.subgraph(members)):
            return [*members]
        pairs = combinations(sorted(members, key=self._places.__getitem__), 2)
        return sorted({node for pair in pairs for node in self.find_path(*pair)})

    @cached_property
    def server(self) -> int:
        """The node that can send its own message to each other node soonest; node 0 if no node is faster."""

        def compute_serving_s(server: int) -> float:
            paths = [self.find_path(server, client) for client in range(self.nodes) if client != server]
            return self.compute_flows_s(paths, (hop for path in paths for hop in pairwise(path)), ROUTED_BYTES)

        central = self._order[np.argsort(self._routed_trees[0].max(axis=1)[self._order], kind="stable")]
        candidates: list[int] = [0, *central[:_MAX_SERVERS].tolist()]
        return min(candidates, key=compute_serving_s)

    def place_server(self) -> "GraphNetwork":
        """Return the network in which node 0, a method's parameter server, has changed places with `server`."""
        if self.server != 0:
            text = f"node 0 is a method's server, so it swaps places with node {self.server}, the best connected one"
            warnings.warn(text, Notice, stacklevel=find_stack_level())
        nodes = [*range(self.nodes)]
        nodes[0], nodes[self.server] = self.server, 0
        return self.select(nodes)

    @cached_property
    def _routed_trees(self) -> tuple[Floats, Integers]:
        return self._search_paths(ROUTED_BYTES)

    def _search_paths(self, nbytes: float) -> tuple[Floats, Integers]:
        """Return the `(n, n)` seconds of the fastest paths of a message, and for each sender the parents in them."""
        uplinks = self.rates.diagonal()
        rates = np.minimum(self.rates, np.minimum.outer(uplinks, uplinks))
        costs = np.zeros_like(rates)
        costs[self._is_edge] = self.latencies[self._is_edge] + 8 * nbytes / rates[self._is_edge] + _LEAST_HOP_S
        seconds, parents = csgraph.dijkstra(
            csr_array(costs[np.ix_(self._order, self._order)]), return_predecessors=True
        )
        return seconds[np.ix_(self._places, self._places)], self._restore_numbers(parents[self._places])

    @cached_property
    def _packing(self) -> Packing:
        cells = np.ix_(self._order, self._order)
        graph = nx.relabel_nodes(self.graph, dict(enumerate(self._places.tolist())))
        packing = pack_trees(TreeNetwork.of_matrices(graph, self.rates[cells], self.latencies[cells]))
        return replace(packing, parents=self._restore_numbers(packing.parents))

    def _restore_numbers(self, parents: Integers) -> Integers:
        """Convert `(trees, nodes)` parents, negative at the roots, from canonical places to the nodes' numbers."""
        return np.where(parents >= 0, self._order[np.maximum(parents, 0)], -1)[:, self._places]


@lru_cache(maxsize=64)
def _build_network(nodes: int, rates: bytes, latencies: bytes) -> GraphNetwork:
    return GraphNetwork(np.frombuffer(rates).reshape(nodes, nodes), np.frombuffer(latencies).reshape(nodes, nodes))
