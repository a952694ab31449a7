"""Analysis of a random walk: how fast its distribution and its shares of visits approach the target.

The kernel P without memory is reversible: 1 = l_1 > l_2 >= ... >= l_n >= -1 are its eigenvalues, u_k the eigenvectors
of its symmetric form, scaled by sqrt(mu). The shares x_T of T visits obey a central limit theorem,

    T Cov(x_T) -> V = sum_{k >= 2} c_k (1 + l_k) / (1 - l_k) u_k u_k^T,

with c_k = 1 for P itself, 1 / (2 alpha (1 + l_k) + 1) for srrw and 1 / (2 alpha + 1) for hdt (see `random_walk`). A
non-backtracking walk is a chain on the arcs of the graph, and not reversible: its V comes from a linear system.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import ceil, inf, log, pi

import numpy as np
from scipy.linalg import eigh
from scipy.sparse import coo_array, csr_array, diags_array
from scipy.sparse.linalg import eigsh

from decentral.topology.walks import walk_steps
from decentral.topology.walks.markov_chain import Chain
from decentral.topology.walks.random_walk import KERNELS
from decentral.topology.walks.walk_steps import Floats, Integers

EXACT_NODES = 2000
"""Largest number of nodes for which the eigenvectors, hence V, are computed."""

EXACT_STATES = 800
"""Largest number of nodes, or arcs of a non-backtracking walk, for dense powers of P and linear systems."""

NEGLIGIBLE = 1e-12
"""Tolerance within which an eigenvalue's modulus counts as 1 and a residual as 0."""

MIXING_DISTANCE = 1 / 4


@dataclass(frozen=True, eq=False)
class WalkAnalysis:
    """Numbers of a walk. Times are in visits.

    Args:
        gap: 1 - max(|l_2|, |l_n|) of the kernel without memory; None if not computed.
        mixing_time: the fewest hops after which the distribution of the kernel without memory is within 1/4 (total
            variation) of the target from every start; infinite if it is periodic; None if not computed.
        mixing_time_exact: False if `mixing_time` is an upper bound, log(4 / min mu) / gap.
        covariance: `(n, n)` V; None if not computed.
        return_times: `(n,)` expected visits from one visit of a node to its next, 1 / mu (Kac 1947).
    """

    gap: float | None
    mixing_time: float | None
    mixing_time_exact: bool
    covariance: Floats | None
    return_times: Floats

    @property
    def variance(self) -> float | None:
        """Tr V, the asymptotic variance: the limit of T E|x_T - mu|^2."""
        return None if self.covariance is None else float(np.trace(self.covariance))

    def predict_distance(self, visits: int) -> float | None:
        """Return the mean total variation between the shares of so many visits and mu, by the central limit theorem."""
        if self.covariance is None:
            return None
        return float(np.sqrt(np.clip(np.diag(self.covariance), 0, None) / (2 * pi * visits)).sum())


def analyze_walk(chain: Chain) -> WalkAnalysis:
    """Analyze a walk, as far as the size of its graph permits."""
    memoryless = MemorylessChain.from_chain(chain)
    gap = memoryless.gap()
    exact = memoryless.n <= EXACT_STATES
    mixing = memoryless.mixing_time() if exact else None
    if mixing is None and gap is not None:
        mixing = inf if gap <= NEGLIGIBLE else float(ceil(log(4 / memoryless.mu.min()) / gap))
    return WalkAnalysis(gap, mixing, exact, visit_covariance(chain), 1 / chain.target)


def visit_covariance(chain: Chain) -> Floats | None:
    """Return V `(n, n)`, the limit of T Cov(x_T); None if the graph is too large or there is no such limit."""
    memoryless = MemorylessChain.from_chain(chain)
    if KERNELS[chain.walk.kernel].kind == walk_steps.NON_BACKTRACKING:
        return memoryless.arc_covariance() if memoryless.n <= EXACT_STATES else None
    if memoryless.n > EXACT_NODES:
        return None
    values, vectors = eigh(memoryless.symmetric.toarray())
    values, vectors = np.clip(values[:-1], -1, 1), np.sqrt(chain.target)[:, None] * vectors[:, :-1]
    factors = memory_factors(chain, values) * (1 + values) / (1 - values)
    return np.asarray((vectors * factors) @ vectors.T)


def memory_factors(chain: Chain, eigenvalues: Floats) -> Floats:
    """Return c_k, the factor by which memory reduces the variance in the direction of each eigenvector."""
    alpha = chain.walk.alpha
    match KERNELS[chain.walk.kernel].kind:
        case walk_steps.SELF_REPELLENT:
            return np.asarray(1 / (2 * alpha * (1 + eigenvalues) + 1))
        case walk_steps.HISTORY_DRIVEN:
            return np.full(len(eigenvalues), 1 / (2 * alpha + 1))
        case _:
            return np.ones(len(eigenvalues))


def transition_matrix(chain: Chain) -> csr_array:
    """Return P `(n, n)` of the kernel without memory; row i holds the probabilities of the hops from node i."""
    rows = np.repeat(np.arange(chain.n), np.diff(chain.starts))
    strengths = np.bincount(rows, chain.widths, chain.n)
    hop_probabilities = chain.widths / strengths[rows] * np.exp(np.minimum(chain.log_rates, 0))
    own = 1 - np.bincount(rows, hop_probabilities, chain.n)
    nodes = np.arange(chain.n)
    ends = (np.concatenate([rows, nodes]), np.concatenate([chain.neighbors, nodes]))
    return csr_array(coo_array((np.concatenate([hop_probabilities, own]), ends), shape=(chain.n, chain.n)))


@dataclass(frozen=True, eq=False)
class MemorylessChain:
    """The Markov chain of a walk without its memory: on nodes, or on arcs if the walk is non-backtracking."""

    P: csr_array  # (N, N)
    mu: Floats  # (N,) its stationary distribution
    nodes: Integers  # (N,) the walk's node in each state
    reversible: bool  # whether mu_i P_ij is symmetric

    @classmethod
    def from_chain(cls, chain: Chain) -> "MemorylessChain":
        """Return the memoryless chain of a walk."""
        if KERNELS[chain.walk.kernel].kind == walk_steps.NON_BACKTRACKING and len(chain.neighbors):
            arcs = len(chain.neighbors)
            return cls(_arc_transition_matrix(chain), np.full(arcs, 1 / arcs), chain.neighbors, reversible=False)
        return cls(transition_matrix(chain), chain.target, np.arange(chain.n), reversible=True)

    @property
    def n(self) -> int:
        return len(self.mu)

    @cached_property
    def symmetric(self) -> csr_array:
        """D^1/2 P D^-1/2 for D = diag(mu), which is symmetric and has the eigenvalues of P."""
        root = np.sqrt(self.mu)
        scaled = csr_array(diags_array(root) @ self.P @ diags_array(1 / root))
        return csr_array((scaled + scaled.T) / 2)

    def gap(self) -> float | None:
        """Return 1 - the second largest modulus of an eigenvalue; 1 for a single state; None for a large chain."""
        if self.n == 1:
            return 1.0
        if self.reversible and self.n > EXACT_NODES:
            start = np.random.default_rng(0).standard_normal(self.n)
            values = eigsh(self.symmetric, k=3, which="LM", v0=start, tol=1e-8, return_eigenvectors=False)
        elif self.reversible:
            values = np.linalg.eigvalsh(self.symmetric.toarray())
        elif self.n <= EXACT_STATES:
            values = np.linalg.eigvals(self.P.toarray())
        else:
            return None
        gap = 1 - float(np.sort(np.abs(values))[-2])
        return gap if gap > NEGLIGIBLE else 0.0

    def mixing_time(self) -> float:
        """Return the fewest hops t with total variation of at most 1/4 between each row of P^t and mu."""
        powers = [self.P.toarray()]
        while self._is_far(powers[-1]):
            if len(powers) > 40:
                return inf
            powers.append(powers[-1] @ powers[-1])
            powers[-1] /= powers[-1].sum(axis=1, keepdims=True)  # squaring doubles the rounding error of the sums
        hops, law = 0, np.eye(self.n)
        for bit in reversed(range(len(powers))):
            next_law = law @ powers[bit]
            if self._is_far(next_law):
                hops, law = hops + 2**bit, next_law
        return float(hops + 1)

    def _is_far(self, law: Floats) -> bool:
        return bool(np.abs(law - self.mu).sum(axis=1).max() / 2 > MIXING_DISTANCE + NEGLIGIBLE)

    def arc_covariance(self) -> Floats | None:
        """Return V of the shares of nodes: with (I - P) G = F, F the centered indicators, <F, G> + <G, F> - <F, F>."""
        F = np.eye(self.nodes.max() + 1)[self.nodes]
        F -= self.mu @ F
        P = self.P.toarray()
        G = np.linalg.lstsq(np.eye(self.n) - P, F, rcond=NEGLIGIBLE)[0]
        if np.abs(G - P @ G - F).max() > 1e-8:
            return None  # the walk stays on a part of the arcs, which visits the nodes in other proportions
        cross = F.T @ (self.mu[:, None] * G)
        return np.asarray(cross + cross.T - F.T @ (self.mu[:, None] * F))


def _arc_transition_matrix(chain: Chain) -> csr_array:
    """Return the probabilities `(A, A)` of going from arc i -> j to arc j -> k, where k = i only if j is a dead end."""
    tails = np.repeat(np.arange(chain.n), np.diff(chain.starts))
    rows, columns, shares = [], [], []
    for arc, (i, j) in enumerate(zip(tails.tolist(), chain.neighbors.tolist(), strict=True)):
        out = np.arange(chain.starts[j], chain.starts[j + 1])
        onward = out[chain.neighbors[out] != i] if len(out) > 1 else out
        rows.append(np.full(len(onward), arc))
        columns.append(onward)
        shares.append(np.full(len(onward), 1 / len(onward)))
    ends = (np.concatenate(rows), np.concatenate(columns))
    return csr_array(coo_array((np.concatenate(shares), ends), shape=(len(tails),) * 2))


@dataclass(frozen=True, eq=False)
class WalkStatistics:
    """Measurements of many tokens of one walk, each alone on the graph."""

    visits: Integers  # (R, n) of each token to each node
    marks: Integers  # (C,) numbers of visits after which the distance was measured
    distances: Floats  # (R, C) total variation between the shares of visits until then and the target
    cover_times: Integers  # (R,) visits until every node had one; -1 if some had none at the end

    @property
    def covered_share(self) -> float:
        """Share of the tokens that visited every node."""
        return float((self.cover_times >= 0).mean())

    def cover_time_quantile(self, share: float) -> float | None:
        """Return the visits within which this share of the tokens covered all nodes; None if they did not."""
        times = np.where(self.cover_times < 0, inf, self.cover_times)
        found = float(np.quantile(times, share, method="higher"))
        return found if found < inf else None


def simulate_walks(
    chain: Chain, visits: int, marks: Sequence[int], tokens: int, seed: int, target: Floats | None = None
) -> WalkStatistics:
    """Simulate tokens 0..tokens-1 for `visits` visits each, the start included.

    Args:
        marks: ascending numbers of visits, from 1 to `visits`, after which to measure the distance.
        seed: of the tokens' paths.
        target: `(n,)` reference of the distances; the walk's own unless given.
    """
    reference = chain.target if target is None else target
    at = np.array(marks, dtype=np.int64)
    counts, distances = np.zeros((tokens, chain.n), dtype=np.int64), np.zeros((tokens, len(at)))
    cover = [
        walk_steps.measure_path(
            chain.simulate_path(seed, token, visits), reference, at, counts[token], distances[token]
        )
        for token in range(tokens)
    ]
    return WalkStatistics(counts, at, distances, np.array(cover))


def logarithmic_marks(visits: int, count: int = 60) -> list[int]:
    """Return about `count` numbers from 1 to `visits`, evenly spaced on a log axis, with `visits` and its tenths."""
    tenths = {visits // 10**k for k in range(len(str(visits)))}
    return sorted({round(visits ** (step / max(1, count - 1))) for step in range(count)} | tenths)
