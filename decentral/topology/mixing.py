"""Mixing matrices: row i holds the weights that node i applies to what it receives.

A gossip step is x_i <- sum_j w_ij x_j. On an undirected graph every matrix built here is symmetric and doubly
stochastic, so the step preserves the mean of all nodes, and nonnegative, so it never increases their disagreement (Boyd
et al. 2006, Randomized gossip algorithms). Only the published weight of MATCHA may make a node's own weight negative.
On a directed graph w_ij may be other than 0 for an edge j -> i: the columns sum to 1, and the mean is preserved if the
rows do too. Weights are attributes of the graph's edges; a node's own weight is the remainder to 1.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csc_array, csr_array

from decentral.errors import ConfigError, suggest_name
from decentral.topology.rounded_weights import correct_rounding
from decentral.topology.stochastic_matrices import TOLERANCE, Floats, Integers, MatrixKind, classify_matrix, row_sums

FLOAT32_TOLERANCE = 1e-6
"""Largest deviation of the sum of a node's weights from 1 in a matrix that was computed in float32."""


class Row(NamedTuple):
    """A node's row of the mixing matrix: the weight of what it receives from each neighbor, and of its own model."""

    node: int
    weights: Mapping[int, float]  # ascending node numbers, its own among them
    to: tuple[int, ...]  # nodes that it sends to, ascending; on an undirected graph the same as `sources`
    given: Mapping[int, float] | None = None  # by receiver, its weight of this node's model; None if W = W^T

    @property
    def sources(self) -> tuple[int, ...]:
        """The nodes that it receives from, ascending."""
        return tuple(j for j in self.weights if j != self.node)

    def without(self, lost: Collection[int]) -> "Row":
        """Return the row without some neighbors; what they had of this node's model, it keeps.

        So columns still sum to 1, and with a symmetric W rows do, too: the others preserve their mean as before, and no
        other node needs to know. No eigenvalue decreases.
        """
        returned = {j: self.weights[j] for j in self.sources} if self.given is None else self.given
        kept = sum(weight for j, weight in returned.items() if j in lost)
        weights = {j: weight + (kept if j == self.node else 0) for j, weight in self.weights.items() if j not in lost}
        given = None if self.given is None else {j: weight for j, weight in self.given.items() if j not in lost}
        return Row(self.node, weights, tuple(j for j in self.to if j not in lost), given)

    def with_links(self, added: Mapping[int, float]) -> "Row":
        """Return the row of a symmetric W with further neighbors, whose weights come out of the node's own."""
        if not added:
            return self
        weights = {**self.weights, **added, self.node: self.weights[self.node] - sum(added.values())}
        return Row(self.node, dict(sorted(weights.items())), tuple(sorted((*self.to, *added))))


@dataclass(frozen=True, eq=False)
class MixingMatrix:
    """A mixing matrix W of shape (n, n), stored by its nonzero pattern."""

    sparse: csr_array  # (n, n) float64; every stored entry is an edge, whatever its value
    allows_negative_own: bool = False  # True if nodes may have a negative weight of their own

    @property
    def n(self) -> int:
        return int(self.sparse.shape[0])

    @property
    def pattern(self) -> csr_array:
        """Boolean matrix that is True at every stored entry, also where its weight is 0."""
        W = self.sparse
        return csr_array((np.ones(W.nnz, bool), W.indices, W.indptr), shape=W.shape)

    def list_one_way_links(self) -> list[tuple[int, int]]:
        """Return the links that lack the opposite direction, as (sender, receiver), in the order of their receivers."""
        pattern = self.pattern
        receivers, senders = (pattern > pattern.T).nonzero()
        return list(zip(senders.tolist(), receivers.tolist(), strict=True))

    @cached_property
    def kind(self) -> MatrixKind:
        """Kind of the matrix.

        Raises:
            ConfigError: an entry is negative or not finite, or a column does not sum to 1.
        """
        return classify_matrix(self.sparse, self.allows_negative_own)

    @cached_property
    def _by_column(self) -> csc_array:
        return self.sparse.tocsc()

    @cached_property
    def _rows(self) -> dict[int, Row]:
        return {}

    def row(self, node: int) -> Row:
        """Return row `node`, which always includes the node's own weight; the same object each time."""
        rows = self._rows
        if node not in rows:
            rows[node] = self._build_row(node)
        return rows[node]

    def _build_row(self, node: int) -> Row:
        stored = slice(self.sparse.indptr[node], self.sparse.indptr[node + 1])
        columns, values = self.sparse.indices[stored].tolist(), self.sparse.data[stored].tolist()
        weights = {node: 0.0} | dict(zip(columns, values, strict=True))
        given = self._given_weights(node)
        return Row(node, dict(sorted(weights.items())), tuple(given), None if self.kind == "symmetric" else given)

    def _given_weights(self, node: int) -> dict[int, float]:
        """Return the weight that each other node gives to this node's model, in ascending order."""
        stored = slice(self._by_column.indptr[node], self._by_column.indptr[node + 1])
        rows, values = self._by_column.indices[stored].tolist(), self._by_column.data[stored].tolist()
        return {j: weight for j, weight in sorted(zip(rows, values, strict=True)) if j != node}

    def to_dense(self) -> Floats:
        """Return W as an `(n, n)` array."""
        return np.asarray(self.sparse.toarray())


def metropolis_matrix(graph: nx.Graph) -> MixingMatrix:
    """Return w_ij = 1 / (1 + max(deg_i, deg_j)), doubly stochastic on any undirected graph (Xiao, Boyd and Kim 2007).

    Raises:
        ConfigError: the graph is directed.
    """
    if graph.is_directed():
        raise ConfigError(
            "weights: metropolis are symmetric and need an undirected graph, found a directed one; use weights: "
            "column-stochastic with push-sum, uniform if all degrees, in and out, are equal, or given"
        )
    edges = _edges(graph)
    degrees = np.bincount(edges.ravel(), minlength=len(graph))
    return matrix_from_edges(edges, 1 / (1 + degrees[edges].max(axis=1)), len(graph))


def uniform_matrix(graph: nx.Graph) -> MixingMatrix:
    """Return w_ij = w_ii = 1 / (1 + deg), which is doubly stochastic only if all degrees, in and out, are equal.

    Raises:
        ConfigError: the graph is not regular.
    """
    arcs = _arcs(graph)
    degrees = np.stack([np.bincount(ends, minlength=len(graph)) for ends in arcs.T])
    found = np.unique(degrees)
    if len(found) > 1:
        other = "column-stochastic, with push-sum" if graph.is_directed() else "metropolis"
        raise ConfigError(
            f"weights: uniform needs a regular graph, found degrees {_format_degrees(found)}; use weights: {other}"
        )
    weight = 1 / (1 + float(found[0]))
    return _assemble_matrix(arcs, np.full(len(arcs), weight), np.full(len(graph), weight))


def column_stochastic_matrix(graph: nx.Graph) -> MixingMatrix:
    """Return w_ij = 1 / (1 + outdeg_j), equal shares of what node j sends: for push-sum (Nedic and Olshevsky 2016)."""
    arcs = _arcs(graph)
    shares = 1 / (1 + np.bincount(arcs[:, 0], minlength=len(graph)))
    return _assemble_matrix(arcs, shares[arcs[:, 0]], shares)


def given_matrix(graph: nx.Graph) -> MixingMatrix:
    """Return w_ij = the `weight` of the edge j -> i; w_jj is the self-loop's, else the remainder of j's edges to 1.

    A self-loop's weight that differs from the remainder by no more than float32 rounding is replaced by the remainder.
    Weights whose sums miss 1 only since they have few digits are corrected; see `correct_rounding`.

    Raises:
        ConfigError: an edge has no weight or weight 0, or the weights of a node's edges exceed 1 or do not sum to 1
            with its self-loop's.
    """
    arcs = _arcs(graph)
    weights = np.array([_read_weight(graph, i, j) for i, j in arcs.tolist()], dtype=np.float64)
    own = 1 - _sum_sent_weights(arcs, weights, len(graph))
    own[np.abs(own) <= TOLERANCE] = 0.0
    for node, _, weight in nx.selfloop_edges(graph, data="weight"):
        if weight is not None and not TOLERANCE < abs(weight - own[node]) <= FLOAT32_TOLERANCE:
            own[node] = weight
    if own.min() < 0 or np.abs(own + _sum_sent_weights(arcs, weights, len(graph)) - 1).max() > TOLERANCE:
        weights, own = correct_rounding(arcs, weights, own, is_symmetric=not graph.is_directed())
    node = int(own.argmin())
    if own[node] < 0:
        raise ConfigError(
            f"the edges of node {node} have weights that sum to {1 - own[node]:.6g}, which leaves {own[node]:.6g} for "
            "itself; required: at most 1; lower them, or use weights: metropolis"
        )
    return _assemble_matrix(arcs, weights, own)


def fastest_matrix(graph: nx.Graph) -> MixingMatrix:
    """Return the weights that mix fastest: max(|l_2|, |l_n|) is least to within 1e-6 (`optimize_weights`).

    Raises:
        ConfigError: the graph is directed, not connected, or too large.
    """
    if graph.is_directed():
        raise ConfigError("weights: fastest are symmetric and need an undirected graph, found a directed one")
    if not nx.is_connected(graph):
        raise ConfigError(
            "weights: fastest needs a graph that is connected in each turn, found one that is not; use metropolis"
        )
    from decentral.topology.fastest_mixing import optimize_weights  # imports scipy.linalg

    edges = _edges(graph)
    return matrix_from_edges(edges, optimize_weights(edges, len(graph)), len(graph))


WEIGHTS: dict[str, Callable[[nx.Graph], MixingMatrix]] = {
    "metropolis": metropolis_matrix,
    "uniform": uniform_matrix,
    "given": given_matrix,
    "column-stochastic": column_stochastic_matrix,
    "fastest": fastest_matrix,
}


def build_mixing_matrix(graph: nx.Graph, weights: str) -> MixingMatrix:
    """Return the mixing matrix of a validated graph by one of `WEIGHTS`.

    Raises:
        ConfigError: unknown weights, or weights that this graph does not permit.
    """
    if weights not in WEIGHTS:
        raise ConfigError(f"unknown weights {weights!r}{suggest_name(weights, WEIGHTS)}")
    return WEIGHTS[weights](graph)


def matrix_from_edges(
    edges: Integers, weights: Floats, nodes: int, *, allows_negative_own: bool = False
) -> MixingMatrix:
    """Return the symmetric matrix of undirected edges `(E, 2)` with weights `(E,)`; a node keeps the remainder to 1."""
    arcs, both = np.concatenate([edges, edges[:, ::-1]]), np.tile(weights, 2)
    own = 1 - _sum_sent_weights(arcs, both, nodes)
    own[np.abs(own) <= TOLERANCE] = 0.0  # rounding may leave a tiny remainder, even below 0
    return _assemble_matrix(arcs, both, own, allows_negative_own)


def _edges(graph: nx.Graph) -> Integers:
    """Return the edges without self-loops, `(E, 2)`."""
    return np.array([(i, j) for i, j in graph.edges if i != j], dtype=np.int64).reshape(-1, 2)


def _arcs(graph: nx.Graph) -> Integers:
    """Return sender and receiver of each arc, `(A, 2)`; an undirected edge is two arcs."""
    edges = _edges(graph)
    return edges if graph.is_directed() else np.concatenate([edges, edges[:, ::-1]])


def _sum_sent_weights(arcs: Integers, weights: Floats, nodes: int) -> Floats:
    """Return the sum of the weights of what each node sends, `(n,)`."""
    return row_sums(csr_array(coo_array((weights, (arcs[:, 0], arcs[:, 1])), shape=(nodes, nodes))))


def _read_weight(graph: nx.Graph, i: int, j: int) -> Any:
    weight = graph.edges[i, j].get("weight")
    if not weight:
        found = "no weight" if weight is None else "weight 0, so nothing would flow along it"
        raise ConfigError(
            f"edge {i}-{j} has {found}; weights: given needs a positive weight on every edge: give it one, remove the "
            "edge, or use weights: metropolis"
        )
    return weight


def _format_degrees(degrees: Integers) -> str:
    shown = ", ".join(str(degree) for degree in degrees[:6].tolist())
    return shown if len(degrees) <= 6 else f"{shown}, ... {degrees[-1]}"


def _assemble_matrix(arcs: Integers, weights: Floats, own: Floats, allows_negative_own: bool = False) -> MixingMatrix:
    """Build and check the matrix from the weights of the arcs `(A, 2)` and the nodes' own weights `(n,)`."""
    nodes = np.arange(len(own))
    rows, columns = np.concatenate([arcs[:, 1], nodes]), np.concatenate([arcs[:, 0], nodes])
    entries = coo_array((np.concatenate([weights, own]), (rows, columns)), shape=(len(own), len(own)))
    matrix = MixingMatrix(csr_array(entries), allows_negative_own)
    matrix.sparse.sort_indices()
    _ = matrix.kind  # computed here, so that an invalid matrix raises its error at once
    return matrix
