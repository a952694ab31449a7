"""Expansion of a topology of groups into the topology of their members."""

from itertools import combinations

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array

from decentral.topology.mixing import MixingMatrix
from decentral.topology.schedule import AperiodicSchedule, CyclicSchedule, TopologySchedule
from decentral.topology.topology import Topology


def expand_groups(groups: Topology, size: int, linked: int, *, links_members: bool = False) -> Topology:
    """Replace each node g by the nodes g size, ..., g size + size - 1, and link those of equal index along each edge.

    With W the matrix of the groups and D the diagonal matrix `(size, size)` with `linked` ones, then zeros, a turn's
    matrix is kron(W, D) + kron(I, I - D): members that are not linked keep their model.

    Args:
        groups: the topology of the groups.
        size: members of each group.
        linked: how many of them, from the first on, are linked: 1 (leaders) to `size` (rank to rank).
        links_members: link all members of a group to each other, by edges that have no weight in any turn.
    """
    assert 0 < linked <= size, (linked, size)
    graph = nx.empty_graph(groups.nodes * size)
    graph.add_edges_from((i * size + k, j * size + k) for i, j in groups.edges for k in range(linked))
    if links_members:
        graph.add_edges_from(edge for k in range(0, len(graph), size) for edge in combinations(range(k, k + size), 2))
    return Topology(groups.name, graph, _expand_schedule(groups.schedule, size, linked))


def _expand_schedule(group_schedule: TopologySchedule, size: int, linked: int) -> TopologySchedule:
    def matrix(turn: int) -> MixingMatrix:
        return _expand_matrix(group_schedule.matrix(turn), size, linked)

    if group_schedule.period is None:
        return AperiodicSchedule(matrix, group_schedule.kind)
    return CyclicSchedule(tuple(matrix(turn) for turn in range(group_schedule.period)))


def _expand_matrix(group_matrix: MixingMatrix, size: int, linked: int) -> MixingMatrix:
    nodes, stored = group_matrix.n * size, group_matrix.sparse.tocoo()
    members = np.arange(linked)[:, None]
    rows, columns = (stored.row * size + members).ravel(), (stored.col * size + members).ravel()
    unlinked = np.flatnonzero(np.arange(nodes) % size >= linked)
    values = np.concatenate([np.tile(stored.data, linked), np.ones(len(unlinked))])
    positions = np.concatenate([rows, unlinked]), np.concatenate([columns, unlinked])
    matrix = csr_array(coo_array((values, positions), shape=(nodes, nodes)))
    matrix.sort_indices()
    return MixingMatrix(matrix, group_matrix.allows_negative_own)
