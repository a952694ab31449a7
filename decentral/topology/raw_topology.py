"""The graphs that a topology's name or file gives, before they are validated and get mixing weights."""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import networkx as nx

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.topology.edge_links import FAULT, LINK_ATTRIBUTES, name_edge
from decentral.topology.files.file_graph import FileGraph, list_attributes, merge_parallel_edges
from decentral.topology.graph_validation import validate_graph, validate_turn
from decentral.topology.link_keys import LinkKeys
from decentral.topology.node_labels import number_graphs, number_turn


@dataclass(frozen=True)
class RawTopology:
    """The graphs of a gallery file for some number of nodes, not yet validated."""

    graphs: Sequence[object]  # one, or one for each turn of a cycle; with `turn_graph`, the one that has all links
    source: str  # the file's name, for errors
    turn_graph: Callable[[int], object] | None = None  # returns a turn's graph or edges
    weights: str | None = None  # declared by the file, used unless the experiment chooses others
    warnings: Sequence[Warning] = ()  # to issue once the graphs are valid
    file: FileGraph | None = None  # of a data file, whose reader has numbered the nodes unless they look like a slip
    link_keys: LinkKeys = field(default_factory=dict)
    predates_checks: bool = False  # as in the section that names the graphs


def simplify_graphs(
    raw: RawTopology, nodes: int, undirected_for: str = "", *, keeps_partial_links: bool = False
) -> RawTopology:
    """Number the nodes, count parallel edges once, and give the edges their `rate` and `latency` as floats.

    Each change adds a notice to the result's warnings.

    Args:
        undirected_for: what needs an undirected graph, such as `spanning trees`. A directed graph in which each link
            goes both ways then counts as one.
        keeps_partial_links: False to leave out what other programs' attributes give, unless they give all bandwidths.

    Raises:
        ConfigError: the keys `bandwidth` or `latency` are invalid, or do not fit the graph.
    """
    numbered = number_graphs(raw.graphs, nodes if raw.file is None else None, raw.source)
    if numbered.numbers and (labeled_turn := raw.turn_graph) is not None:
        raw = replace(raw, turn_graph=lambda turn: number_turn(labeled_turn(turn), numbered.numbers))
    graphs = []
    remarks = [*raw.warnings, *numbered.notices]
    link_note = ""
    for graph in numbered.graphs:
        simple = raw.file
        if isinstance(graph, nx.MultiGraph):
            simple = merge_parallel_edges(graph)
            graph = simple.graph
        used: frozenset[str] = frozenset()
        if isinstance(graph, nx.Graph):
            graph, note, used = _attach_links(graph, raw, keeps_partial_links)
            link_note = link_note or note
        if simple is not None:
            remarks += filter(None, [simple.to_warning(raw.source, used, names_attributes=raw.file is not None)])
        is_two_way = isinstance(graph, nx.DiGraph) and all(graph.has_edge(j, i) for i, j in graph.edges)
        if is_two_way and undirected_for:
            graph = nx.Graph(graph)
            remarks.append(Notice(f"{raw.source}: each link goes both ways, so it is undirected for {undirected_for}"))
        graphs.append(graph)
    remarks += [Notice(f"{raw.source}: {link_note}")] if link_note else []
    return replace(raw, graphs=graphs, warnings=remarks)


def prepare_graphs(
    raw: RawTopology, nodes: int, undirected_for: str = "", *, keeps_partial_links: bool = False, warns: bool = True
) -> list[nx.Graph]:
    """Simplify and validate graphs that need no mixing weights, and then issue the notices of what has changed.

    Args:
        undirected_for: as for `simplify_graphs`; a link that goes one way only is then refused.
        keeps_partial_links: as for `simplify_graphs`.
        warns: False to issue no notices.

    Returns:
        One connected graph, or the turns of a cycle, which need not be connected. With a `turn_graph`, the result is
        the one graph that has all links.

    Raises:
        ConfigError: a graph is invalid, or the keys `bandwidth` or `latency` do not fit it.
    """
    raw = simplify_graphs(raw, nodes, undirected_for, keeps_partial_links=keeps_partial_links)
    if undirected_for:
        _require_undirected(raw, undirected_for)
    if raw.turn_graph is not None or len(raw.graphs) == 1:
        graphs = [validate_graph(raw.graphs[0], nodes, raw.source)]
    else:
        graphs = [validate_turn(graph, nodes, raw.source) for graph in raw.graphs]
    for notice in raw.warnings if warns else ():
        warnings.warn(notice, stacklevel=find_stack_level())
    return graphs


def _require_undirected(raw: RawTopology, purpose: str) -> None:
    for graph in raw.graphs:
        if isinstance(graph, nx.DiGraph):
            i, j = next((i, j) for i, j in graph.edges if not graph.has_edge(j, i))
            raise ConfigError(
                f"{raw.source} is directed, and has the edge {name_edge(graph, i, j)} one way only; {purpose} use each "
                "edge in both directions: add the way back, or give an undirected graph"
            )


def _attach_links(graph: nx.Graph, raw: RawTopology, keeps_partial: bool) -> tuple[nx.Graph, str, frozenset[str]]:
    """Return the graph with its links' values, a note if a unit was assumed, and the attributes that were read."""
    has_node_data = any(data.keys() - {"pos", "name"} for data in graph.nodes.values())
    if not (raw.link_keys or has_node_data or set(list_attributes(graph)) - {"weight"}):
        return graph, "", frozenset()
    from decentral.topology.link_attributes import attach_links  # which loads the readers of units

    attach = partial(attach_links, graph, is_file=raw.file is not None, predates_checks=raw.predates_checks)
    linked = attach(raw.link_keys)
    if not (keeps_partial or raw.link_keys or linked.is_complete or linked.is_implausible):
        linked = attach({}, LINK_ATTRIBUTES)
        is_rated = any("rate" in data for data in linked.graph.edges.values())
        if raw.file is not None and not linked.is_complete and (is_rated or FAULT in linked.graph.graph):
            return attach({}, ()).graph, "", frozenset()
    is_plain = not linked.used or (raw.file is None and linked.used <= {*LINK_ATTRIBUTES})
    return linked.graph, "" if is_plain else linked.note, linked.used
