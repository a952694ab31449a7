"""The accountant: epsilon of many noisy sums of clipped vectors, by Renyi differential privacy (Mironov 2017).

A sum takes each sample with probability q, clips its vector to norm 1, and gets normal noise of deviation s. With

    M(m) = (1 - q) N(0, s^2) + q N(m, s^2)

no two neighboring data sets are easier to tell apart than M(1) and M(-1) if a sample is replaced, or M(1) and M(0) if
it is removed: of all sets with one probability under N(0), a half-line has both the most under N(1) and the least under
N(-1). The Renyi divergences D_a of these pairs add up over the sums, and

    epsilon = min_a D_a + log(1 - 1/a) - log(delta a) / (a - 1)

Checked numerically, not in the papers: this conversion (Canonne, Kamath and Steinke 2020), and that M(0) diverges from
M(1) no more than the reverse (Mironov, Talwar and Zhang 2019).
"""

import math
from collections.abc import Callable, Mapping
from decimal import ROUND_CEILING, Context
from functools import lru_cache
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError

Adjacency = Literal["replace", "remove"]

SENSITIVITY: dict[Adjacency, int] = {"replace": 2, "remove": 1}
"""How far one sample can move a sum of vectors of norm 1."""

ORDERS = 1 + np.geomspace(0.02, 4096, 100)
NOISE_RANGE = (1e-2, 1e7)
_MAX_POINTS = 4000  # of an integral
_TAIL = 12  # standard deviations


class Release(NamedTuple):
    """One noisy sum."""

    rate: float  # q, the probability of each sample
    noise: float  # s, the standard deviation over the clipping norm


def compute_divergence(release: Release, order: float, adjacency: Adjacency) -> float:
    """Compute the Renyi divergence of an order above 1; for orders far too high for the noise, an upper bound."""
    rate, shift, distance = release.rate, 1 / release.noise, SENSITIVITY[adjacency] / release.noise
    # The trapezoid rule is exact to rounding with two points to the width of the integrand's narrowest peak.
    step, end = 0.5 / math.hypot(1, math.sqrt(order) * shift), order * distance + _TAIL
    if rate == 1 or end + _TAIL > _MAX_POINTS * step:
        return order * distance * distance / 2
    z = step * np.arange(-math.ceil(_TAIL / step), math.ceil(end / step))
    first, second = (
        np.logaddexp(math.log1p(-rate), math.log(rate) + mean * z - mean**2 / 2) for mean in (shift, shift - distance)
    )
    logs = order * first + (1 - order) * second - z**2 / 2
    largest = float(logs.max())
    return max(0.0, largest + math.log(np.exp(logs - largest).sum() * step / math.sqrt(math.tau))) / (order - 1)


@lru_cache(1024)
def _compute_divergences(release: Release, adjacency: Adjacency) -> NDArray[np.float64]:
    return np.array([compute_divergence(release, order, adjacency) for order in ORDERS.tolist()])


def compute_epsilon(releases: Mapping[Release, int], delta: float, adjacency: Adjacency) -> float:
    """Compute an upper bound on epsilon from how often each sum is released; infinite if one has no noise."""
    if any(release.noise == 0 for release in releases):
        return math.inf
    total = sum(count * _compute_divergences(release, adjacency) for release, count in releases.items())
    return max(0.0, float(np.min(total + np.log1p(-1 / ORDERS) - np.log(delta * ORDERS) / (ORDERS - 1))))


def find_noise(spend: Callable[[float], float], epsilon: float) -> float:
    """Find the least noise, to four digits, for which `spend(noise)` is at most epsilon.

    Raises:
        ConfigError: no noise suffices.
    """
    low, high = NOISE_RANGE
    if (least := spend(high)) > epsilon:
        raise ConfigError(f"found epsilon: {epsilon:g}; required: at least {round_up(least, 2):g}, or a larger delta")
    while high > 1.0001 * low:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if spend(middle) > epsilon else (low, middle)
    return round_up(high, 4)


def round_up(value: float, digits: int) -> float:
    """Round up to some significant digits: a rounded epsilon must not promise more than the exact one."""
    return float(Context(digits, ROUND_CEILING).create_decimal(repr(value)))
