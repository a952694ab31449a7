"""Requirements of push-sum and RelaySum on a topology, which their methods and `topology explain` check."""

import numpy as np
from scipy.sparse.csgraph import connected_components

from decentral.errors import ConfigError
from decentral.topology.mixing import MixingMatrix
from decentral.topology.stochastic_matrices import row_sums
from decentral.topology.topology import Topology

CHECKED_TURNS = 32
"""Number of turns that are checked of an aperiodic schedule."""


def check_push_sum(graph: Topology, delay: int = 0) -> None:
    """Check that no node may have a weight of 0, which would make its model 0 / 0 (Assran et al. 2019).

    Args:
        graph: every node reaches every other over its turns.
        delay: rounds by which messages are late; until one arrives, a node has only what it keeps for itself.

    Raises:
        ConfigError: in some turn a node keeps nothing for itself, and receives nothing or receives it late; or its own
            weight is negative and messages are late.
    """
    if not delay and graph.schedule.kind != "column-stochastic":
        return  # its rows sum to 1
    for turn in range(graph.schedule.period or CHECKED_TURNS):
        W = graph.schedule.matrix(turn).sparse
        immediate_weights = W.diagonal() if delay else row_sums(W)
        if immediate_weights.min() < 0:
            raise ConfigError(
                f"in turn {turn} of {graph.name} node {int(np.argmin(immediate_weights))} has a negative self-weight, "
                f"which push-sum with messages {delay} round(s) late cannot divide by; remove weight: published"
            )
        if not immediate_weights.all():
            problem = f"receives what others send {delay} round(s) late" if delay else "receives nothing"
            raise ConfigError(
                f"in turn {turn} of {graph.name} node {int(np.argmin(immediate_weights))} keeps nothing for itself and "
                f"{problem}, so push-sum would divide 0 by 0; give each node a positive self-weight, as weights: "
                "column-stochastic does"
            )


def check_relay_sum(graph: Topology, trees: int | None = None) -> None:
    """Check that sums relayed along all links count every node exactly once (Vogels et al. 2021).

    Args:
        graph: its links must be a tree in each turn.
        trees: required number of turns; any unless given.

    Raises:
        ConfigError: the links are directed, drawn anew in each turn, or no tree in some turn, or `trees` is not the
            number of turns.
    """
    period = graph.schedule.period
    if period is None:
        raise ConfigError(f"RelaySum needs fixed trees, and {graph.name} resamples its links in each turn; try tree")
    for turn in range(period):
        _check_tree(graph.schedule.matrix(turn), graph.name if period == 1 else f"turn {turn} of {graph.name}")
    if trees is not None and period != trees:
        raise ConfigError(
            f"{graph.name} has {period} tree(s), one for each of its turns; found trees: {trees}, required: {period}"
        )


def _check_tree(matrix: MixingMatrix, where: str) -> None:
    if one_way_links := matrix.list_one_way_links():
        sender, receiver = one_way_links[0]
        raise ConfigError(f"RelaySum needs undirected links, found {sender} -> {receiver} alone in {where}; try tree")
    arcs = matrix.pattern
    components, _ = connected_components(arcs, directed=False)
    if components > 1:
        raise ConfigError(f"RelaySum needs a tree, and {where} does not connect all nodes; try tree")
    links = (arcs.nnz - np.count_nonzero(arcs.diagonal())) // 2
    surplus = links - matrix.n + 1
    if surplus:
        raise ConfigError(
            f"RelaySum needs a tree, found {surplus} edge(s) too many in {where}: sums would count nodes twice; try "
            "tree"
        )
