"""Symmetric weights on a graph's edges that mix fastest: least rho = max(|l_2|, |l_n|) of W = I - sum_e w_e L_e.

They come from the interior-point method of Boyd, Diaconis and Xiao 2004, Fastest mixing Markov chain on a graph (SIAM
Review 46):

    minimize s  subject to  -s I <= W - J <= s I,  w_e >= 0,  w_ii >= 0

where e = {i, j} has L_e = (e_i - e_j)(e_i - e_j)^T. The solution is approximate: its rho is within `GAP` of the least.
"""

import numpy as np

from decentral.errors import ConfigError
from decentral.topology.interior_point import Barrier, edge_gram_diagonal, edge_gram_matrix, laplacian, minimize
from decentral.topology.stochastic_matrices import Floats, Integers

MAX_NODES, MAX_EDGES = 200, 1000
"""Limits for a few seconds: each of some 100 iterations factorizes a dense matrix and solves a system in all edges."""

GAP = 1e-6
"""Largest difference between rho and the least one."""


def optimize_weights(edges: Integers, nodes: int) -> Floats:
    """Return the weights `(E,)` of a connected graph's undirected edges `(E, 2)`, with rho within `GAP` of the least.

    rho is no larger than for Metropolis weights, or for the best weight that is equal on all edges and leaves no node a
    negative weight of its own.

    Raises:
        ConfigError: more than `MAX_NODES` nodes or `MAX_EDGES` edges.
    """
    if nodes > MAX_NODES or len(edges) > MAX_EDGES:
        raise ConfigError(
            f"weights: fastest takes at most {MAX_NODES} nodes and {MAX_EDGES:,} edges, found {nodes:,} and "
            f"{len(edges):,}; use weights: metropolis with scaling: optimal"
        )
    if not len(edges):
        return np.zeros(0)
    degrees = np.bincount(edges.ravel(), minlength=nodes)
    metropolis = 1 / (1 + degrees[edges].max(axis=1))
    cost, start = np.append(np.zeros(len(edges)), 1.0), np.append(metropolis, 1.0)
    solved = minimize(cost, _barrier(edges, nodes), start, GAP / 2)[:-1]
    candidates = solved, metropolis, _compute_constant_weights(edges, nodes)
    return min(candidates, key=lambda weights: _rho(edges, weights, nodes))


def _rho(edges: Integers, weights: Floats, nodes: int) -> float:
    return float(np.linalg.norm(np.eye(nodes) - laplacian(edges, weights, nodes) - 1 / nodes, 2))


def _compute_constant_weights(edges: Integers, nodes: int) -> Floats:
    """Return 2 / (mu_2 + mu_n) of the Laplacian's eigenvalues, at most 1 / the largest degree (Xiao and Boyd 2004)."""
    values = np.linalg.eigvalsh(laplacian(edges, np.ones(len(edges)), nodes))
    weight = min(2 / (values[1] + values[-1]), 1 / np.bincount(edges.ravel()).max())
    return np.full(len(edges), weight)


def _barrier(edges: Integers, nodes: int) -> Barrier:
    """Return the barrier of (w, s): -log det(s I - W + J) - log det(s I + W - J) - sum log w_e - sum log w_ii."""
    incidence = np.zeros((nodes, len(edges)))
    incidence[edges.T, np.arange(len(edges))] = 1.0

    def deviation(point: Floats) -> Floats:
        return np.eye(nodes) - laplacian(edges, point[:-1], nodes) - 1 / nodes

    def value(point: Floats) -> float:
        own, values = 1 - incidence @ point[:-1], np.linalg.eigvalsh(deviation(point))
        inside = np.concatenate([point[:-1], own, point[-1] - values, point[-1] + values])
        return -float(np.log(inside).sum()) if inside.min() > 0 else np.inf

    def derivatives(point: Floats) -> tuple[Floats, Floats]:
        weights, own = point[:-1], 1 - incidence @ point[:-1]
        gradient = np.append(incidence.T @ (1 / own) - 1 / weights, 0.0)
        hessian = np.zeros((len(point), len(point)))
        hessian[:-1, :-1] = (incidence.T / own**2) @ incidence + np.diag(1 / weights**2)
        values, vectors = np.linalg.eigh(deviation(point))
        for sign in (1, -1):
            inverse = 1 / (point[-1] - sign * values)
            gradient -= np.append(sign * edge_gram_diagonal(vectors, inverse, edges), inverse.sum())
            mixed = sign * edge_gram_diagonal(vectors, inverse**2, edges)
            hessian[:-1, :-1] += edge_gram_matrix(vectors, inverse, edges) ** 2
            hessian[:-1, -1] += mixed
            hessian[-1, :-1] += mixed
            hessian[-1, -1] += (inverse**2).sum()
        return gradient, hessian

    return Barrier(value, derivatives, parameter=3 * nodes + len(edges))
