"""Reads the routes of a tree all-reduce from graphs, with the bandwidths and latencies that their edges carry."""

from collections.abc import Sequence

import networkx as nx

from decentral.errors import ConfigError
from decentral.topology.edge_links import read_edge_links
from decentral.topology.node_labels import GIVEN
from decentral.topology.raw_topology import RawTopology, prepare_graphs
from decentral.topology.trees.routes import Routes


def read_graphs(graphs: RawTopology | Sequence[nx.Graph], nodes: int, *, warns: bool = True) -> Routes:
    """Return the routes of the graphs of a topology's turns, of which there must be one.

    Args:
        nodes: required number of nodes.
        warns: tell the user of what is changed, such as the labels of nodes.

    Raises:
        ConfigError: the graph is invalid, directed or not connected, or changes from round to round.
    """
    raw = graphs if isinstance(graphs, RawTopology) else RawTopology(graphs, GIVEN)
    if raw.turn_graph is not None or len(raw.graphs) > 1:
        raise ConfigError(
            f"{raw.source} changes from round to round; spanning trees require one fixed graph: give the union of its "
            "edges, or another topology"
        )
    (graph,) = prepare_graphs(raw, nodes, "spanning trees", warns=warns)
    routes = Routes.of_graph(graph)
    links = read_edge_links(graph)
    return routes if links is None else routes.with_links(*links)
