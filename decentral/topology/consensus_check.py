"""Check that gossip leads to consensus: nodes that keep no weight of their own may only pass models on."""

from collections.abc import Callable, Sequence

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import connected_components, dijkstra

from decentral.errors import ConfigError
from decentral.topology.schedule import TopologySchedule

CONNECTING_TURNS = 2048
"""Number of turns within which a schedule without a period must connect all nodes, or still bring new edges."""

SEARCHED_NODES = 1 << 14
"""Nodes in all turns together, after which new edges are enough: building that many takes a noticeable time."""


def check_consensus(schedule: TopologySchedule) -> None:
    """Check that a periodic schedule, on links that connect all nodes, leads to consensus.

    Raises:
        ConfigError: the product of its matrices is not primitive, so no number of turns makes all nodes agree.
    """
    if schedule.period is None:
        return
    matrices = [schedule.matrix(turn).sparse for turn in range(schedule.period)]
    if len(matrices[0].indptr) == 2 or all((matrix.diagonal() > 0).all() for matrix in matrices):
        return
    if any((matrix.sum(axis=1) == 0).any() for matrix in matrices):
        return  # a node keeps and receives nothing: push-sum names it in an error, other methods reject the matrix
    unrolled = _unroll_turns(matrices)
    components = connected_components(unrolled, connection="strong", return_labels=False)
    if components > 1 or _compute_cycle_gcd(unrolled) > len(matrices):
        raise ConfigError(
            "nodes that keep no weight for themselves only forward models, so the nodes never reach consensus; give "
            "the edges less weight"
        )


def check_connected(first: Sequence[nx.Graph], graph_of: Callable[[int], nx.Graph], source: str) -> None:
    """Check that the turns of a schedule without a period connect all nodes.

    Args:
        first: the graphs of the first turns.
        graph_of: returns the graph of a later turn.

    Raises:
        ConfigError: CONNECTING_TURNS turns do not connect them, and the later half of these adds no edge.
    """
    union = nx.compose_all([turn.to_directed() for turn in first])
    turns = len(first)
    while not nx.is_strongly_connected(union):
        edges = union.size()
        for number in range(turns, 2 * turns):
            union.add_edges_from(graph_of(number).to_directed(as_view=True).edges)
        turns *= 2
        if union.size() > edges and turns * len(union) >= SEARCHED_NODES:
            return  # a large graph whose edges come slowly
        if union.size() == edges and turns >= CONNECTING_TURNS:
            raise ConfigError(
                f"{source}: the edges of its first {turns:,} turns together do not connect all nodes, so their models "
                "never agree; let schedule use more of build's edges"
            )


def _unroll_turns(matrices: list[csr_array]) -> csr_array:
    """Return the directed graph of models passed from each turn to the next, with a vertex for each node and turn."""
    nodes, period = matrices[0].shape[0], len(matrices)
    rows, columns = [], []
    for turn, matrix in enumerate(matrices):
        entries = matrix.tocoo()
        flows = entries.data > 0
        rows.append(turn * nodes + entries.col[flows])
        columns.append((turn + 1) % period * nodes + entries.row[flows])
    # Older versions of scipy's graph functions take these integers only.
    sources, targets = (np.concatenate(part).astype(np.int32) for part in (rows, columns))
    return csr_array(coo_array((np.ones(len(sources)), (sources, targets)), shape=(nodes * period, nodes * period)))


def _compute_cycle_gcd(graph: csr_array) -> int:
    """Return the greatest common divisor of the lengths of all cycles of a strongly connected graph."""
    steps = dijkstra(graph, indices=0, unweighted=True).astype(np.int64)
    edges = graph.tocoo()
    return int(np.gcd.reduce(steps[edges.row] + 1 - steps[edges.col]))
