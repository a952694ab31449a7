"""Necessary conditions on the graph for an aggregation rule to withstand f Byzantine nodes.

A rule bounds what Byzantine nodes do to one node only if the node has enough neighbors in each turn. Honest nodes can
agree only if there are more than 3f nodes, and no 2f of them separate the graph (Dolev 1982; for approximate agreement
Fischer, Lynch and Merritt 1986; not checked there). Clipping promises no agreement, only an error that grows with the
Byzantine nodes' weight; for that, honest nodes must stay connected, so no f nodes may separate the graph.
"""

from collections.abc import Iterator

import networkx as nx

from decentral.algorithms.robust.aggregation import RobustRule, Rule, SelfCenteredClipping
from decentral.algorithms.robust.attacks import Attack
from decentral.errors import ConfigError
from decentral.topology.mixing import Row
from decentral.topology.topology import Topology

CHECKED_DRAWS = 64
"""Turns of a random schedule that are checked. In a later turn with too few neighbors, a node keeps its own model."""

MAX_SEARCH = 200_000
"""Largest product of nodes and edges for which a smallest cut is searched; it takes one maximum flow for each node."""


def check_degrees(rule: RobustRule, graph: Topology) -> None:
    """Raise ConfigError if a node has too few neighbors for the rule in some turn."""
    required, reason = rule.count_required_vectors()
    for turn, row in _list_rows(graph):
        if len(row.weights) < required:
            when = "" if graph.schedule.period == 1 else f" in turn {turn}"
            raise ConfigError(
                f"node {row.node} of {graph.name} receives from {len(row.sources)} of the others{when}; {rule.name} "
                f"with f: {rule.f} needs {required - 1}, {reason}: use a denser graph, or a smaller f"
            )


def check_agreement(rule: RobustRule, graph: Topology) -> str:
    """Raise ConfigError if f Byzantine nodes can keep honest nodes apart; return a warning if that is not known."""
    f, is_clipping = rule.f, isinstance(rule, SelfCenteredClipping)
    if not f:
        return ""
    remedy = "a smaller f, or check_agreement: false to run without this guarantee"
    if graph.nodes < (least := f + 2 if is_clipping else 3 * f + 1):
        raise ConfigError(
            f"found {graph.nodes} nodes; {rule.name} with f: {f} needs {least} for honest nodes to agree: use more "
            f"nodes, {remedy}"
        )
    paths, links = f + 1 if is_clipping else 2 * f + 1, nx.Graph(graph.edges)
    if 2 * min(degree for _, degree in links.degree) >= graph.nodes + paths - 2:
        return ""  # any two nodes without an edge have that many common neighbors
    cut = sorted(nx.articulation_points(links))[:1]
    if not cut and paths > 2:
        if graph.nodes * links.number_of_edges() > MAX_SEARCH:
            return f"{graph.name} is too large to check that no {paths - 1} nodes separate it, as {rule.name} needs"
        cut = sorted(nx.minimum_node_cut(links))
    if 0 < len(cut) < paths:
        reason = "one is free of Byzantine nodes" if is_clipping else "most are free of Byzantine nodes"
        raise ConfigError(
            f"{graph.name} is disconnected without the nodes {cut}; {rule.name} with f: {f} needs {paths} disjoint "
            f"paths between any two nodes, so that {reason}: use a denser graph, {remedy}"
        )
    return ""


def check_liars(attack: Attack, rule: Rule, graph: Topology) -> str:
    """Raise ConfigError if the attackers are no proper part of the nodes; return a warning if they exceed f."""
    byzantine_nodes = {*attack.nodes}
    if len(byzantine_nodes) < len(attack.nodes) or not byzantine_nodes < {*range(graph.nodes)}:
        raise ConfigError(
            f"found {attack.nodes}; required: different nodes from 0 to {graph.nodes - 1}, and not all of them",
            (*attack.path, "nodes"),
        )
    if isinstance(rule, RobustRule):
        for _, row in _list_rows(graph):
            if row.node not in byzantine_nodes and (count := len(byzantine_nodes & {*row.sources})) > rule.f:
                return f"node {row.node} has {count} Byzantine neighbors, and {rule.name} tolerates f: {rule.f}"
    return ""


def _list_rows(graph: Topology) -> Iterator[tuple[int, Row]]:
    for turn in range(graph.schedule.period or CHECKED_DRAWS):
        for node in range(graph.nodes):
            yield turn, graph.row(node, turn)
