"""Finds out on which network the methods of a comparison ran, and which pairs of nodes each of them used."""

from collections.abc import Callable, Iterable, Sequence
from itertools import permutations
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import networkx as nx

from decentral.algorithms.centralized.tree_allreduce import TreeAllReduce
from decentral.config.networks import ALL_PAIRS, GRAPH, Link, LinkSettings
from decentral.experiment.preparation.graph_baselines import select_network
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.comparison import ClockKind
from decentral.experiment.results.conditions import Network
from decentral.experiment.results.links import Edge, Links, Pairs, Range
from decentral.experiment.results.run_folder import read_network
from decentral.topology.auto.request import AUTO
from decentral.topology.network_graph import find_network_graph, list_edge_links, name_network, read_links

MAX_RECORDED_EDGES = 3000

FindLink = Callable[[int, int], Link]


class ComparedNetwork(NamedTuple):
    """The fields of a comparison about its network, and the pairs that each method used, by its label."""

    links: Links | None
    network: Network | None
    pairs: dict[str, Pairs]


def describe_compared_network(runs: Sequence[PreparedRun], clock: ClockKind) -> ComparedNetwork:
    """Describe the network of one run of each method; a simulation without a clock has none."""
    if clock == "none":
        return ComparedNetwork(None, None, {})
    experiment = max((run.experiment for run in runs), key=lambda each: each.nodes)
    nodes, folder = experiment.nodes, experiment.folder
    section = select_network(experiment, simulated=clock == "virtual")
    graph = section and find_network_graph(section, nodes, folder)
    is_graph = graph is not None
    name = name_network(section) if section and is_graph else None
    if graph is None and (gossip := next(filter(_has_given_graph, runs), None)) and gossip.topology:
        graph, name = gossip.topology.graph, gossip.method.topology.short_name
    pairs = {run.label: _find_pairs(run, graph, is_network=is_graph) for run in runs}
    names = graph and nx.get_node_attributes(graph, "name")
    fields: dict[str, Any] = {"network": GRAPH if is_graph else ALL_PAIRS, "graph": name, "names": names or None}
    if section is None:
        lab = read_network()
        return ComparedNetwork(Links(kind="lab" if lab else "real", **fields), lab, pairs)
    if clock == "virtual" and experiment.clock and experiment.clock.replay:  # a log has times, and no bandwidths
        return ComparedNetwork(Links(kind="virtual", **fields), None, pairs)
    fields |= measure_links(section, nodes, folder, graph, is_network=is_graph)
    if clock == "virtual":
        return ComparedNetwork(Links(kind="virtual", **fields), None, pairs)
    emulated = Network.of_emulated(read_links(section, nodes, folder))
    return ComparedNetwork(Links(kind="emulated", **fields), emulated, pairs)


def _has_given_graph(run: PreparedRun) -> bool:
    """Whether a method that is no baseline keeps to a graph of all nodes, which was not planned among all pairs."""
    section = run.method.topology
    is_planned = section.name == AUTO and "graph" not in section.options
    is_on_all = run.method.nodes is None and not run.algorithm.links_all_nodes
    return is_on_all and not (run.method.baseline or run.method.algorithm.centralized or is_planned)


def _find_pairs(run: PreparedRun, graph: nx.Graph | None, *, is_network: bool) -> Pairs:
    if run.nodes == 1 or not run.algorithm.communicates:
        return "none"
    used: Iterable[tuple[int, int]] = permutations(range(run.nodes), 2)
    if isinstance(run.algorithm, TreeAllReduce):
        used = () if is_network else run.algorithm.get_routes(run.nodes).graph.edges
    elif run.topology is not None:
        used = run.topology.edges
    if graph is not None and all(graph.has_edge(*pair) for pair in used):
        return "edges"
    return "routed" if is_network else "other pairs"


def measure_links(
    section: LinkSettings, nodes: int, folder: Path, graph: nx.Graph | None, *, is_network: bool
) -> dict[str, Any]:
    """Return the fields of `Links` with bandwidths and latencies."""
    matrices = section.read_matrices(nodes, folder)
    of_edges = list_edge_links(section, graph) if graph is not None and is_network else None
    find_link = section.build_link_finder(nodes, matrices, of_edges)
    edges = [] if graph is None else [(min(edge), max(edge)) for edge in graph.edges if edge[0] != edge[1]]
    if is_network:
        links = [find_link(*pair) for edge in edges for pair in (edge, edge[::-1])]
    elif matrices:
        links = [find_link(*pair) for pair in permutations(range(nodes), 2)]
    else:  # without a table of all pairs, which a large simulation could not hold
        links = [find_link(*pair) for pair in section.map_links(nodes)]
        links += [section.common_link] * (len(links) < nodes * (nodes - 1))
    return {
        "rate_bit_s": _find_range(rate for rate, _ in links),
        "node_rate_bit_s": _find_range(find_link(node, node)[0] for node in range(nodes)),
        "latency_s": _find_range(latency_s for _, latency_s in links),
        "edges": [_describe_edge(find_link, *edge) for edge in edges] if 0 < len(edges) <= MAX_RECORDED_EDGES else None,
    }


def _describe_edge(find_link: FindLink, i: int, j: int) -> Edge:
    rate = min(find_link(*pair)[0] for pair in ((i, j), (j, i), (i, i), (j, j)))
    latency_s = max(find_link(i, j)[1], find_link(j, i)[1])
    return Edge(between=(i, j), rate_bit_s=None if rate == inf else rate, latency_s=latency_s)


def _find_range(values: Iterable[float]) -> Range | None:
    finite = [value for value in values if value < inf]
    return (min(finite), max(finite)) if finite else None
