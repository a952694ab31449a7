"""Check that gossip leads to consensus: nodes that keep no weight of their own may only pass models on."""

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array
from scipy.sparse.csgraph import connected_components, dijkstra

from decentral.errors import ConfigError
from decentral.topology.schedule import TopologySchedule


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


def is_disconnected(turns: list[nx.Graph]) -> bool:
    """True if the edges of all turns do not connect all nodes, and the later half of the turns adds none."""
    half = len(turns) // 2
    first, union = (nx.compose_all([turn.to_directed() for turn in part]) for part in (turns[:half], turns))
    return first.size() == union.size() and not nx.is_strongly_connected(union)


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
