"""What repulsion gains SGD along a walk: the compiled descent against its equations, and what theory says of it."""

import networkx as nx
import numpy as np
import pytest

from decentral.topology.analysis.walk_analysis import visit_covariance
from decentral.topology.analysis.walk_convergence import compute_error_limit, compute_local_optima, simulate_convergence
from decentral.topology.walks.markov_chain import Chain, build_chain
from decentral.topology.walks.random_walk import Walk
from tests.algorithms.contract.oracle_tokens import forgetful_path, mcgd

KARATE = nx.karate_club_graph()


def srrw(alpha: float) -> Chain:
    return build_chain(KARATE, Walk("srrw", float(alpha)))  # numba would compile all loops again for an int


@pytest.mark.parametrize(("alpha", "a", "visits"), [(0, 0.8, 300), (5, 0.8, 800), (3, 0.3, 5000)])
@pytest.mark.long_except("3-0.3-5000")
def test_a_descent_follows_its_equations(alpha: float, a: float, visits: int) -> None:
    """Counts that are never scaled down grow beyond all bounds where old visits are soon forgotten, as with a = 0.3."""
    walk = srrw(alpha)
    b, path = compute_local_optima(walk), forgetful_path(walk, 7, 1, visits, a)
    found = simulate_convergence(walk, a, 0.9, [visits // 2, visits], tokens=2, seed=7)
    for column, end in enumerate(found.visits):
        x = mcgd(np.zeros(1), path[:end], lambda i, x: x - b[i], 1.0, 0.9)
        assert found.errors[1, column] == pytest.approx(float(x[0] ** 2), rel=1e-9)


def test_the_halves_are_the_factions_but_for_who_stands_between() -> None:
    b = compute_local_optima(srrw(0))
    clubs = np.array([KARATE.nodes[node]["club"] == "Mr. Hi" for node in KARATE])
    assert abs(np.corrcoef(b, clubs)[0, 1]) > 0.85
    assert b.mean() == pytest.approx(0, abs=1e-12)
    assert np.ptp(b) == 2


def test_without_repulsion_the_formula_is_the_variance_of_what_is_seen() -> None:
    walk = srrw(0)
    b, V = compute_local_optima(walk), visit_covariance(walk)
    assert V is not None
    assert compute_error_limit(walk, b, 0.9) == pytest.approx(b @ V @ b / 2)
    assert compute_error_limit(walk, b, 1.0) == pytest.approx(b @ V @ b)


def test_the_formula_falls_as_one_over_alpha_squared() -> None:
    """0.114, 0.0086 and 0.0024 at alpha 1, 5 and 10; the club's own factions give about the same."""
    U = {
        alpha: compute_error_limit(srrw(alpha), compute_local_optima(srrw(alpha)), 0.9)
        for alpha in (0, 1, 5, 10, 100, 200)
    }
    assert [U[alpha] / U[0] for alpha in (1, 5, 10)] == pytest.approx([0.1144, 0.00861, 0.002368], rel=1e-3)
    assert U[100] / U[200] == pytest.approx(4, rel=0.02)


@pytest.mark.long
def test_the_error_falls_from_alpha_0_over_1_to_5_and_by_less_than_the_formula_says() -> None:
    """At so few visits the law of 1 / alpha^2 is far off: measured ratios are about 0.2 and 0.04."""
    found = {alpha: simulate_convergence(srrw(alpha), 0.8, 0.9, [6000], tokens=150, seed=0) for alpha in (0, 1, 5)}
    error = {alpha: one.mean_error[-1] for alpha, one in found.items()}
    assert 0.1 < error[1] / error[0] < 0.35
    assert 0.02 < error[5] / error[0] < 0.08
    assert all(one.limit is not None and one.limit[-1] < one.mean_error[-1] for one in found.values())
    limit = found[0].limit
    assert limit is not None
    assert error[0] / limit[-1] == pytest.approx(1.2, abs=0.35)


def test_theory_says_nothing_where_the_counts_are_no_faster() -> None:
    assert simulate_convergence(srrw(1), 0.9, 0.9, [10], tokens=2, seed=0).limit is None
