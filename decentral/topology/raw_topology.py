"""The graphs that a topology's name or file gives, before they are validated and get mixing weights."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import networkx as nx

from decentral.errors import Notice
from decentral.topology.files.file_graph import merge_parallel_edges
from decentral.topology.node_labels import number_graphs, number_turn

SYMMETRIC_WEIGHTS = ("metropolis", "fastest")
"""Weights that only an undirected graph has."""


@dataclass(frozen=True)
class RawTopology:
    """The graphs of a gallery file for some number of nodes, not yet validated."""

    graphs: Sequence[object]  # one, or one for each turn of a cycle; with `turn_graph`, the one that has all links
    source: str  # the file's name, for errors
    turn_graph: Callable[[int], object] | None = None  # returns a turn's graph or edges
    weights: str | None = None  # declared by the file, used unless the experiment chooses others
    warnings: Sequence[Warning] = ()  # to issue once the graphs are valid
    is_from_data: bool = False  # a data file's reader has numbered the nodes, unless their labels look like a slip


def simplify_graphs(raw: RawTopology, nodes: int, weights: str | None = None) -> RawTopology:
    """Number the nodes, and count parallel edges once; for symmetric weights also the two directions of a link.

    Each change adds a notice to the result's warnings.
    """
    numbered = number_graphs(raw.graphs, None if raw.is_from_data else nodes, raw.source)
    if numbered.numbers and (labeled_turn := raw.turn_graph) is not None:
        raw = replace(raw, turn_graph=lambda turn: number_turn(labeled_turn(turn), numbered.numbers))
    graphs = []
    remarks = [*raw.warnings, *numbered.notices]
    for graph in numbered.graphs:
        if isinstance(graph, nx.MultiGraph):
            simple = merge_parallel_edges(graph)
            graph = simple.graph
            remarks += filter(None, [simple.to_warning(raw.source)])
        is_two_way = isinstance(graph, nx.DiGraph) and all(graph.has_edge(j, i) for i, j in graph.edges)
        if is_two_way and weights in SYMMETRIC_WEIGHTS:
            graph = nx.Graph(graph)
            remarks.append(Notice(f"{raw.source}: each link goes both ways, so it is undirected for {weights} weights"))
        graphs.append(graph)
    return replace(raw, graphs=graphs, warnings=remarks)
