"""The check that a graph's mixing matrices are of the kind that a method needs."""

from decentral.errors import ConfigError
from decentral.topology.schedule import weakest_kind
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


def check_mixing_kind(graph: Topology, needed: MatrixKind, method: str) -> None:
    """Raise ConfigError, with advice that suits the graph, if its matrices are of a weaker kind than a method needs."""
    kind = graph.schedule.kind
    if weakest_kind(needed, kind) == needed:
        return
    if _has_two_way_links(graph):
        advice = "all its links go both ways, so use `weights: metropolis`"
    elif needed == "symmetric":
        advice = "make the graph undirected"
    else:
        advice = "make the graph undirected, or give it weights by which each node receives as much as it sends"
    raise ConfigError(f"the mixing matrix of {graph.name} is {kind}, and {method} needs one that is {needed}; {advice}")


def _has_two_way_links(graph: Topology) -> bool:
    """Whether each node receives from those that it sends to; of a schedule that never repeats, in the first turn."""
    turns = range(graph.schedule.period or 1)
    rows = (graph.row(node, turn) for turn in turns for node in range(graph.nodes))
    return all(row.sources == row.to for row in rows)
