"""The accountant against closed forms and numerical integration."""

import math

import numpy as np
import pytest
from scipy.integrate import quad
from scipy.optimize import brentq
from scipy.special import ndtr

from decentral.algorithms.private.accountant import Adjacency, Release, compute_divergence, compute_epsilon, round_up
from decentral.algorithms.private.diff2 import DIFF2
from decentral.algorithms.private.dp_sgd import DPSGD
from tests.algorithms.contract.runs import sgd
from tests.support.combinations import for_each


def integrate_divergence(q: float, s: float, order: float, first: float, second: float) -> float:
    def log_density(z: float, mean: float) -> float:
        return math.log((1 - q) * math.exp(-z * z / 2 / s**2) + q * math.exp(-((z - mean) ** 2) / 2 / s**2))

    def integrand(z: float) -> float:
        return math.exp(order * log_density(z, first) + (1 - order) * log_density(z, second))

    total = quad(integrand, -15 * s, 15 * s + 2 * order, epsabs=0, epsrel=1e-12, limit=200)[0]
    return math.log(total / s / math.sqrt(math.tau)) / (order - 1)


@for_each(q=[0.001, 0.1, 0.9], s=[0.8, 2, 20], order=[2, 5, 24])
def test_whole_orders_are_a_binomial_sum(q: float, s: float, order: int) -> None:
    terms = (
        math.comb(order, k) * q**k * (1 - q) ** (order - k) * math.exp((k * k - k) / 2 / s**2) for k in range(order + 1)
    )
    expected = math.log(math.fsum(terms)) / (order - 1)
    assert compute_divergence(Release(q, s), order, "remove") == pytest.approx(expected, rel=1e-9, abs=1e-14)


@for_each(q=[0.01, 0.3, 0.999, 1], s=[0.7, 4], order=[1.1, 2.5, 6.3])
def test_divergences_are_their_integrals(q: float, s: float, order: float) -> None:
    removed, replaced = (compute_divergence(Release(q, s), order, each) for each in ("remove", "replace"))
    assert removed == pytest.approx(integrate_divergence(q, s, order, 1, 0), rel=1e-7)
    assert replaced == pytest.approx(integrate_divergence(q, s, order, 1, -1), rel=1e-7)
    assert integrate_divergence(q, s, order, 0, 1) <= removed * (1 + 1e-7)


@for_each(angle=[0.5, 1.5, 2.5, 3.0], length=[0.3, 1.0])
def test_no_replacement_in_the_plane_is_worse_than_the_opposite(angle: float, length: float) -> None:
    axis = np.arange(-12, 16, 0.2)
    z = axis + 1j * axis[:, None]
    first, second = (
        0.8 * np.exp(-(abs(z) ** 2) / 2) + 0.2 * np.exp(-(abs(z - mean) ** 2) / 2)
        for mean in (1, length * np.exp(1j * angle))
    )
    found = math.log((first * (first / second) ** 2).sum() / first.sum()) / 2
    assert 0 < found < compute_divergence(Release(0.2, 1), 3, "replace")


@for_each(noise=[5, 30, 300], delta=[1e-5, 1e-9])
def test_epsilon_is_a_little_above_that_of_the_gaussian_mechanism(noise: float, delta: float) -> None:
    mu = 2 * math.sqrt(10 / noise**2 + 90 / (4 * noise) ** 2)  # Gaussian mechanisms compose to a single one
    exact = brentq(lambda e: ndtr(mu / 2 - e / mu) - math.exp(e) * ndtr(-mu / 2 - e / mu) - delta, 0, 100)
    assert exact < compute_epsilon({Release(1, noise): 10, Release(1, 4 * noise): 90}, delta, "replace") < 1.15 * exact


@for_each(adjacency=["replace", "remove"])
def test_epsilon_is_a_little_above_that_of_the_convolved_privacy_loss(adjacency: Adjacency) -> None:
    q, s, rounds, width, bins = 0.18, 5.0, 100, 2e-4, 1 << 17
    z = np.linspace(-10 * s, 10 * s, 200_001)
    first, second = (
        (1 - q) * np.exp(-(z**2) / 2 / s**2) + q * np.exp(-((z - mean) ** 2) / 2 / s**2)
        for mean in (1, -1 if adjacency == "replace" else 0)
    )
    one = np.bincount(np.rint(np.log(first / second) / width).astype(int) % bins, first / first.sum(), bins)
    mass, loss = np.fft.irfft(np.fft.rfft(one) ** rounds), np.fft.fftfreq(bins) * bins * width
    exact = brentq(lambda e: mass @ (1 - np.exp(e - loss)).clip(0) - 1e-5, 0, 10)
    assert exact < compute_epsilon({Release(q, s): rounds}, 1e-5, adjacency) < 1.15 * exact


@for_each(kind=[DPSGD, DIFF2], epsilon=[0.5, 8])
def test_the_noise_spends_the_budget_and_no_more(kind: type[DPSGD], epsilon: float) -> None:
    method = kind(local=sgd(0.1), epsilon=epsilon).for_run(95, [300, 200], [20, 20])
    assert method.describe_round(0).rate == (0.1 if kind is DPSGD else 1)
    assert sorted(method.count_releases(95).elements()) == sorted(map(method.describe_round, range(95)))
    assert 0.997 * epsilon < method.account(method.count_releases(95)) <= epsilon


@for_each(period=[1, 20])
def test_the_noise_of_the_authors(period: int) -> None:
    method = DIFF2(local=sgd(0.1), epsilon=3, restart_every=period, calibration="authors").for_run(2000, [9], [9])
    order, u = 9, 1.25 if period > 1 else 1
    assert method.describe_round(0).noise == pytest.approx(math.sqrt(4 * u * order * 2000 / period / 3))
    if period > 1:
        assert method.describe_round(1).noise == pytest.approx(math.sqrt(4 * u / (u - 1) * order * 2000 / 3))
    assert 2.4 < method.account(method.count_releases(2000)) < 2.6


def test_rounding_never_lowers() -> None:
    assert [round_up(value, 3) for value in (3.0, 0.1, 3.0001, 2.9991, 1234.0)] == [3, 0.1, 3.01, 3, 1240]
