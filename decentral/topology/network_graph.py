"""Finds out whether the links of `clock` or `transport.emulate` are the edges of a graph, and reads these links."""

import warnings
from difflib import get_close_matches
from pathlib import Path

import networkx as nx
from pydantic import ValidationError

from decentral import config
from decentral.config.document import format_key_path
from decentral.config.networks import ALL_PAIRS, GRAPH, Link, LinkSettings, LinkTable
from decentral.errors import ConfigError, locate_at
from decentral.topology import gallery
from decentral.topology.auto.request import AUTO
from decentral.topology.builder import merge_links
from decentral.topology.edge_links import DOUBT, FAULT, check_link_files, read_edge_links
from decentral.topology.graph_validation import validate_graph
from decentral.topology.link_keys import BANDWIDTH
from decentral.topology.raw_topology import prepare_graphs

MAX_NODES = 2000
"""Routing keeps a few numbers for each pair."""


class RatedGraphs:
    """Loads the graphs whose edges have bandwidths, each at most once.

    Args:
        nodes: required number of nodes.
        folder: base of relative paths.
    """

    def __init__(self, nodes: int, folder: Path) -> None:
        self._nodes = nodes
        self._folder = folder
        self._loaded: list[tuple[config.Topology, nx.Graph | None]] = []  # sections cannot be hashed

    def load(self, topology: config.Topology | None) -> nx.Graph | None:
        """Return a topology's graph if it is fixed, and any edge has a bandwidth, valid or not; otherwise None.

        Its errors and notices are left to the method that uses the graph.
        """
        if topology is None or (topology.name in gallery.list_names() and BANDWIDTH not in topology.options):
            return None
        for known, graph in self._loaded:
            if known == topology:
                return graph
        graph = self._read(topology)
        self._loaded.append((topology, graph))
        return graph

    def _read(self, topology: config.Topology) -> nx.Graph | None:
        try:
            with warnings.catch_warnings(action="ignore"):
                graph = _load_topology(topology, self._nodes, self._folder)
        except ConfigError:
            return None
        return graph if nx.get_edge_attributes(graph, "rate") or FAULT in graph.graph else None


def read_links(section: LinkSettings, nodes: int, folder: Path = Path()) -> LinkTable:
    """Return the links of a section: the edges of its graph, or else all pairs. Raises as `read_graph_links`."""
    return read_graph_links(section, nodes, folder) or section.read(nodes, folder)


def read_graph_links(section: LinkSettings, nodes: int, folder: Path = Path()) -> LinkTable | None:
    """Return the links of a section whose network is a graph; None if all pairs are links.

    Raises:
        ConfigError: the graph or a value is invalid or missing, or the topology has no fixed graph of the nodes.
    """
    graph = find_network_graph(section, nodes, folder)
    check_link_files(section, nodes, folder, graph)
    return None if graph is None else section.read(nodes, folder, list_edge_links(section, graph))


def find_network_graph(
    section: LinkSettings, nodes: int, folder: Path, rated: RatedGraphs | None = None
) -> nx.Graph | None:
    """Return the graph that is a section's network; None if all pairs are links. Raises as `read_graph_links`.

    Args:
        rated: the graphs that the caller may have loaded already.
    """
    if section.network == ALL_PAIRS or nodes == 1 or (section.network is None and section.has_own_links):
        return None
    if section.network is None:
        graph = (rated or RatedGraphs(nodes, folder)).load(section.topology)
        if graph is None or (section.predates_checks and not _is_fully_rated(graph)):
            return None
        _require_all_rates(section, graph)
    else:
        topology = _select_topology(section)
        graph = _load_topology(topology, nodes, folder)
        try:
            read_edge_links(graph)  # refuses invalid values, and edges that lack a bandwidth which others have
        except ConfigError as error:
            raise ConfigError(_name_keys(str(error), topology), topology.path) from error
    if DOUBT in graph.graph and not section.model_fields_set & {"latency_s", "latencies", "preset"}:
        raise ConfigError(_name_keys(graph.graph[DOUBT], _select_topology(section)), _select_topology(section).path)
    if nodes > MAX_NODES:
        raise ConfigError(
            f"found {nodes:,} nodes; a network given as a graph may have at most {MAX_NODES:,}: set it to {ALL_PAIRS}",
            (*section.path, "network"),
        )
    return graph


def name_network(section: LinkSettings) -> str:
    """Return the name in tables of the graph that is a section's network."""
    return _select_topology(section).short_name


def _name_keys(advice: str, topology: config.Topology) -> str:
    """Return advice on the keys of `topology` for the section that names this graph, which may be `clock.network`."""
    return advice.replace("`topology.", f"`{format_key_path(topology.path)}.")


def _require_all_rates(section: LinkSettings, graph: nx.Graph) -> None:
    """Raise ConfigError unless the experiment's graph, of which some edges have a bandwidth, can be the network."""
    try:
        read_edge_links(graph)
    except ConfigError as error:
        remedy = f"to ignore the graph's bandwidths, set `{format_key_path((*section.path, 'network'))}: {ALL_PAIRS}`"
        raise ConfigError(f"{error}; {remedy}", ("topology",)) from error


def _is_fully_rated(graph: nx.Graph) -> bool:
    """Whether all edges of a graph have a bandwidth, and no value is invalid."""
    return FAULT not in graph.graph and all(rate for i, j, rate in graph.edges(data="rate") if i != j)


def _select_topology(section: LinkSettings) -> config.Topology:
    """Return the topology that a section's key `network` names; by default that is the experiment's own."""
    at = (*section.path, "network")
    given = section.network or GRAPH
    if given == GRAPH:
        if section.topology is None:
            raise ConfigError("found graph, but links are created before a script names its graph; give its file", at)
        return section.topology
    if isinstance(given, str) and (near := get_close_matches(given.lower(), (GRAPH, ALL_PAIRS), 1, cutoff=0.85)):
        raise ConfigError(f"found {given!r}; did you mean {near[0]!r}?", at)
    try:
        topology = config.Topology.model_validate({"name": given} if isinstance(given, str) else given)
    except ValidationError as error:
        raise ConfigError(f"found {given}; required: {GRAPH}, {ALL_PAIRS}, or a topology", at) from error
    topology._path = at
    return topology.as_predating_checks() if section.predates_checks else topology


def _load_topology(topology: config.Topology, nodes: int, folder: Path) -> nx.Graph:
    """Return all links of a topology, with their `rate` and `latency`, without computing its mixing weights."""
    with locate_at(topology.path):
        if topology.options.get("seed") == gallery.RUN_SEED:
            raise ConfigError(
                "found seed: run, but all runs must have the same network; give the graph a number as seed"
            )
        if topology.name == AUTO:
            graph = gallery.read_request(topology, nodes, folder).graph
            if graph is None:
                raise ConfigError("found auto without a `graph` to use as the network; give it one")
            return graph
        raw = gallery.load_graphs(topology, nodes, folder)
        graphs = prepare_graphs(raw, nodes, keeps_partial_links=True)
        links = merge_links(graphs)
        return links if len(graphs) == 1 else validate_graph(links, nodes, raw.source)


def list_edge_links(section: LinkSettings, graph: nx.Graph) -> dict[tuple[int, int], Link]:
    """Return the links of a graph's edges in both directions. What an edge lacks is the section's common value."""
    rate_bit_s, latency_s = section.common_link
    is_rated = any(rate for *_, rate in graph.edges(data="rate"))
    if is_rated and "latency_s" not in section.model_fields_set:
        latency_s = 0.0  # so that virtual time and emulation agree, whose defaults differ
    edges = {}
    for i, j, data in graph.edges(data=True):
        if i != j:
            edges[i, j] = edges[j, i] = data.get("rate", rate_bit_s), data.get("latency", latency_s)
    return edges
