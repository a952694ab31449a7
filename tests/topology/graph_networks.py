"""Graphs whose edges have bandwidths and latencies, and the same graphs with other numbers."""

from math import inf
from random import Random

import networkx as nx
import numpy as np

from decentral.topology.routing import GraphNetwork


def build_barbell(rate: float = 1e6, latency: float = 0.02) -> nx.Graph:
    """Two triangles of fast links. Their bridge joins nodes 1 and 4, which are no neighbors on the ring 0, 1, ..."""
    graph = nx.Graph([(0, 1), (0, 2), (1, 2), (3, 4), (3, 5), (4, 5)])
    nx.set_edge_attributes(graph, 1e8, "rate")
    nx.set_edge_attributes(graph, 1e-3, "latency")
    graph.add_edge(1, 4, rate=rate, latency=latency)
    return graph


def build_backbone(nodes: int = 8, seed: int = 0) -> nx.Graph:
    """A sparse graph with three kinds of links, many of them equal, so that paths and trees have ties."""
    random = Random(seed)
    graph = nx.connected_watts_strogatz_graph(nodes, 2, 0.2, seed=seed)
    graph.add_edges_from(random.sample([*nx.non_edges(graph)], nodes // 3))
    for edge in graph.edges:
        graph.edges[edge].update(rate=random.choice([1e6, 4e6, 4e6, 2e7]), latency=random.choice([2e-3, 1e-2]))
    graph.graph.clear()
    return graph


def shuffle_nodes(graph: nx.Graph, seed: int) -> nx.Graph:
    """Return the graph with its nodes numbered at random."""
    numbers = Random(seed).sample(range(len(graph)), len(graph))
    shuffled = nx.empty_graph(len(graph))
    shuffled.add_edges_from((numbers[i], numbers[j], data) for i, j, data in graph.edges(data=True))
    return shuffled


def to_network(graph: nx.Graph, uplink: float = inf) -> GraphNetwork:
    """Return the network of a graph; edges without values carry 1,000 bytes a second, without latency."""
    rates = np.diag(np.full(len(graph), uplink))
    latencies = np.zeros_like(rates)
    for i, j, data in graph.edges(data=True):
        rates[i, j] = rates[j, i] = data.get("rate", 8e3)
        latencies[i, j] = latencies[j, i] = data.get("latency", 0.0)
    return GraphNetwork(rates, latencies)
