"""Reads the routes of a tree all-reduce from a section `topology`."""

import warnings
from collections.abc import Sequence
from pathlib import Path

import networkx as nx

from decentral import config
from decentral.errors import ConfigError, Notice, find_stack_level, locate_at
from decentral.topology import gallery
from decentral.topology.auto.request import AUTO
from decentral.topology.builder import take_given_graphs
from decentral.topology.trees.graphs import read_graphs
from decentral.topology.trees.routes import Routes


def read_routes(section: config.Topology, nodes: int, folder: Path, graph: nx.Graph | None = None) -> Routes:
    """Return the routes of a section, with the bandwidths that its edges or the options of `auto` give.

    Args:
        nodes: required number of nodes.
        folder: base of relative paths.
        graph: takes the place of the option `graph` of `auto`.

    Raises:
        ConfigError: the topology is invalid, directed or not connected, or changes from round to round.
    """
    with locate_at(section.path):
        _check_section(section)
        if nodes == 1 and section.name != AUTO:  # a ring of one node has no edges, and other graphs lack this size
            gallery.find(section.name, folder)
            return Routes.of_complete_graph(1)
        if section.name != AUTO:
            return read_graphs(gallery.load_graphs(section, nodes, folder), nodes)
        request = gallery.read_request(section, nodes, folder, graph)
        if request.file is not None:
            _notify("topology.file has no effect on spanning trees, which are recomputed in each run")
        routes = Routes.of_graph(request.graph or nx.complete_graph(nodes), is_auto=True)
        return routes if request.links is None else routes.with_links(request.links.rates, request.links.latencies)


def read_given_routes(turns: Sequence[nx.Graph], section: config.Topology, nodes: int) -> Routes:
    """Return the routes of a graph that the user passes beside a section's other keys; raises as `read_routes`."""
    raw = take_given_graphs(turns, section)
    _check_section(section)
    return read_graphs(raw, nodes)


def _check_section(section: config.Topology) -> None:
    """Refuse a section's schedule of edges, and issue a notice of its mixing weights, which trees do not use."""
    if section.schedule.name != "static":
        raise ConfigError(
            f"found schedule: {section.schedule.name}, which changes the edges from round to round; spanning trees "
            "require one fixed graph: remove `schedule`"
        )
    for key, value in {"weights": section.weights, "scaling": section.scaling}.items():
        if value not in (None, "none"):
            _notify(f"topology.{key} has no effect on spanning trees, which use no mixing weights")


def _notify(text: str) -> None:
    warnings.warn(text, Notice, stacklevel=find_stack_level())
