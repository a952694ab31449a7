"""Contraction of gossip: rho, the factor by which the nodes' distance to their mean shrinks per turn.

With J = 11^T/n and P = W_T ... W_1 over a period:

    static, symmetric     rho = max(|l_2|, |l_n|), and t turns shrink the worst case by exactly rho^t
    doubly stochastic     rho = ||P - J||_2^(1/T); rounds are counted on the products themselves
    drawn in each turn    rho^2 = the largest eigenvalue of E[W^T (I - J) W], which bounds the factor of E||x - mean||^2
    column-stochastic     rho = |l_2(P)|^(1/T), asymptotically, for the ratios of push-sum
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from math import ceil, e, inf, log

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.linalg import LinearOperator

from decentral.topology.analysis.lanczos import NEGLIGIBLE
from decentral.topology.analysis.spectrum import (
    Bound,
    largest_eigenvalue,
    largest_singular_value,
    second_modulus,
    spectrum,
)
from decentral.topology.mixing import MixingMatrix
from decentral.topology.schedule import TopologySchedule
from decentral.topology.stochastic_matrices import Floats

SAMPLED_TURNS = 256
"""Number of turns that represent an aperiodic schedule; fewer above 8,000 nodes."""

MAX_MULTIPLIED_NODES = 512
"""Largest number of nodes for which the turns are multiplied out to count rounds."""

MAX_DOUBLINGS = 40
"""Products of up to 2^40 periods are computed."""

SLOW_CONVERGENCE_NOTE = "; the eigenvalue solver did not converge, so the gap may be smaller"

FRACTIONS = (1 / e, 1 / 2, 1 / 1000)


@dataclass(frozen=True)
class Contraction:
    """Worst-case contraction of the nodes' disagreement, from turn 0 on.

    `gap` is 1 - rho; `meaning` says what rho is. `rounds` holds for each of `FRACTIONS` the fewest turns that shrink
    every disagreement to that fraction: infinite if rho is 1; counted if `exact`, else derived from rho.
    """

    gap: float
    rounds: tuple[float, ...]
    exact: bool
    meaning: str


def compute_contraction(
    schedule: TopologySchedule, turns: Sequence[MixingMatrix], count_rounds: bool = True
) -> Contraction:
    """Compute the contraction of a schedule from its turns, or from a sample of them if it is aperiodic.

    Args:
        count_rounds: whether to count rounds on matrix products if possible, which takes longer.
    """
    if schedule.kind == "column-stochastic":
        rho = _root(second_modulus(centered_product(turns)), len(turns))
        return _contraction_from_rho(rho, False, "the second largest modulus of an eigenvalue, per turn")
    if schedule.period is None:
        square, converged = expected_square(turns)
        meaning = f"the root mean square factor per turn, estimated from {len(turns)} turns"
        return _contraction_from_rho(_root(square, 2), False, meaning + ("" if converged else SLOW_CONVERGENCE_NOTE))
    if len(turns) == 1 and schedule.kind == "symmetric":
        return _contraction_from_rho(1 - spectrum(turns[0]).gap, True, "the largest modulus of an eigenvalue except 1")
    singular, converged = largest_singular_value(centered_product(turns), sum(turn.sparse.nnz for turn in turns))
    rho = _root(singular, len(turns))
    meaning = "the second singular value"
    meaning += f" of the product of {len(turns)} turns, per turn" if len(turns) > 1 else ""
    if turns[0].n > MAX_MULTIPLIED_NODES or not count_rounds:
        return _contraction_from_rho(rho, False, meaning + ("" if converged else SLOW_CONVERGENCE_NOTE))
    return Contraction(1 - rho, _count_rounds(turns), True, meaning)


def collect_matrices(schedule: TopologySchedule) -> list[MixingMatrix]:
    """Return the matrices of a period, or of the first turns (at most `SAMPLED_TURNS`) of an aperiodic schedule."""
    first = schedule.matrix(0)
    count = schedule.period or max(8, min(SAMPLED_TURNS, 2_000_000 // first.n))
    return [first, *(schedule.matrix(turn) for turn in range(1, count))]


def average_matrices(turns: Sequence[MixingMatrix]) -> MixingMatrix:
    """Return the mean of some mixing matrices."""
    if len(turns) == 1:
        return turns[0]
    mean = csr_array(sum(turn.sparse for turn in turns) / len(turns))
    return MixingMatrix(mean, any(turn.allows_negative_own for turn in turns))


def centered_product(turns: Sequence[MixingMatrix]) -> LinearOperator:
    """Return the operator x -> W_T ... W_1 (x - mean of x)."""
    matrices = [turn.sparse for turn in turns]

    def forward(x: Floats) -> Floats:
        return reduce(lambda before, matrix: matrix @ before, matrices, x - x.mean(axis=0))

    def backward(x: Floats) -> Floats:
        image = reduce(lambda before, matrix: matrix.T @ before, reversed(matrices), x)
        return np.asarray(image - image.mean(axis=0))

    return LinearOperator((turns[0].n,) * 2, matvec=forward, rmatvec=backward, matmat=forward, dtype=np.float64)


def expected_square(turns: Sequence[MixingMatrix]) -> Bound:
    """Compute rho^2, the largest eigenvalue of the mean of W^T (I - J) W over some turns."""
    squares = csr_array(sum(turn.sparse.T @ turn.sparse for turn in turns) / len(turns))

    def forward(x: Floats) -> Floats:
        image = squares @ (x - x.mean(axis=0))
        return np.asarray(image - image.mean(axis=0))

    operator = LinearOperator(squares.shape, matvec=forward, matmat=forward, dtype=np.float64)
    return largest_eigenvalue(operator, int(squares.nnz))


def rounds_to(fraction: float, gap: float) -> float:
    """Return the fewest rounds t with (1 - gap)^t <= fraction: 1 if one round averages exactly, infinite at gap 0."""
    rho = 1 - gap
    if rho <= NEGLIGIBLE:
        return 1
    if gap <= NEGLIGIBLE:
        return inf
    return max(1, ceil(log(fraction) / log(rho) - 1e-9))  # rounding must not add a round


def _contraction_from_rho(rho: float, exact: bool, meaning: str) -> Contraction:
    return Contraction(1 - rho, tuple(rounds_to(fraction, 1 - rho) for fraction in FRACTIONS), exact, meaning)


def _root(value: float, degree: int) -> float:
    return float(value ** (1 / degree)) if value > NEGLIGIBLE else 0.0


def _count_rounds(turns: Sequence[MixingMatrix]) -> tuple[float, ...]:
    """Return for each of `FRACTIONS` the first turn at which the product of all turns so far has no larger norm."""
    powers = [centered_product(turns) @ np.eye(turns[0].n)]  # periods 1, 2, 4, ...
    while _norm(powers[-1]) > min(FRACTIONS) and len(powers) < MAX_DOUBLINGS:
        powers.append(powers[-1] @ powers[-1])
    return tuple(_first_turn(turns, powers, fraction) for fraction in FRACTIONS)


def _first_turn(turns: Sequence[MixingMatrix], powers: Sequence[Floats], fraction: float) -> float:
    if _norm(powers[-1]) > fraction:
        return inf
    n = turns[0].n
    product, count = np.eye(n) - 1 / n, 0
    for exponent in reversed(range(len(powers))):
        longer_product = powers[exponent] @ product
        if _norm(longer_product) > fraction:
            product, count = longer_product, count + 2**exponent
    turn = count * len(turns)
    while _norm(product) > fraction or turn == 0:
        product, turn = turns[turn % len(turns)].sparse @ product, turn + 1
    return turn


def _norm(A: Floats) -> float:
    """Return ||A||_2 less a rounding margin, so that a product whose norm equals a fraction has reached it."""
    return float(np.linalg.norm(A, 2)) * (1 - 1e-9)
