"""Warn of columns that seem to be in other units at some sites, from the sums that sites have exchanged anyway.

Another unit multiplies the mean and the standard deviation of a column by the same factor. Sites also differ by
themselves, most of all if they have different classes, so a small factor counts only if it is that of two known units.
"""

import warnings
from collections.abc import Mapping
from math import isclose, sqrt
from typing import NamedTuple

import numpy as np

from decentral.data.encoding import UnitWarning
from decentral.data.site_sums import Moments, SiteSums
from decentral.data.table import list_names

LEAST_FACTOR = 8.0
"""Factor between sites with the same classes from which on units are suspected: 10, less the noise of samples."""

LEAST_CERTAIN_FACTOR = 40.0
"""The same for sites with different classes, or with few values."""

LEAST_CENTERED_FACTOR = 80.0
"""The same for a column whose mean is near zero, so that only its deviation shows a unit."""

KNOWN_CONVERSIONS = ((2.2046, 0.0), (2.54, 0.0), (3.2808, 0.0), (1.8, 32.0))
"""Factor and offset from kilograms to pounds, inches to centimeters, meters to feet, and Celsius to Fahrenheit."""

ENOUGH_VALUES = 20
MAX_WARNINGS = 3


class _Scale(NamedTuple):
    """The training values of a column at one site."""

    node: int
    rows: int
    mean: float
    deviation: float
    classes: frozenset[str]


def warn_of_other_units(sums: Mapping[int, SiteSums], source: str) -> None:
    """Warn of each column that has another scale at some sites than at the median one.

    Args:
        sums: by node.
        source: name of the sites' files.
    """
    if all(site.has_pixels for site in sums.values()):
        return
    differences = {}
    for name in next(iter(sums.values())).moments:
        scales = [_compute_scale(node, site, site.moments[name]) for node, site in sums.items()]
        if difference := _describe_difference([scale for scale in scales if scale is not None]):
            differences[name] = difference
    names = list(differences)
    for name in names[:MAX_WARNINGS]:
        text = (
            f"{source}: column {name!r} {differences[name]}; if its units differ, convert it to the same in all files"
        )
        warnings.warn(text, UnitWarning, stacklevel=2)
    if further := names[MAX_WARNINGS:]:
        warnings.warn(f"{source}: the units of {list_names(further)} may differ too", UnitWarning, stacklevel=2)


def _compute_scale(node: int, site: SiteSums, moments: Moments) -> _Scale | None:
    """Return the scale of all numbers of a column together; None if it has too few, or is constant."""
    if not moments.count:
        return None
    means = np.divide(moments.sums, moments.count)
    mean = float(means.mean())
    deviation = sqrt(np.mean(moments.squares) / moments.count + means.var())
    if deviation <= 1e-12 * abs(mean):
        return None
    return _Scale(node, moments.count, mean, deviation, frozenset(site.classes))


def _describe_difference(scales: list[_Scale]) -> str | None:
    """Describe the sites whose unit seems to differ from that of the median site; None if there are none."""
    if len(scales) < 2:
        return None
    usual = sorted(scales, key=lambda scale: scale.deviation)[len(scales) // 2]
    unusual = [scale for scale in scales if _differ_in_unit(scale, usual)]
    if not unusual:
        return None
    first, *others = unusual
    text = f"has mean {_format(first.mean)} and standard deviation {_format(first.deviation)} at node {first.node}, "
    text += f"but {_format(usual.mean)} and {_format(usual.deviation)} at node {usual.node}"
    if others:
        text += f" (it also differs at node {list_names([scale.node for scale in others])})"
    return text


def _differ_in_unit(first: _Scale, second: _Scale) -> bool:
    small, large = sorted((first, second), key=lambda scale: scale.deviation)
    factor = large.deviation / small.deviation
    # The mean in deviations does not depend on the unit. It does change if a value is rare at one site only.
    small_position = small.mean / small.deviation
    large_position = large.mean / large.deviation
    has_same_shape = isclose(small_position, large_position, rel_tol=0.6)
    has_enough_values = min(small.rows, large.rows) >= ENOUGH_VALUES
    if max(abs(small_position), abs(large_position)) < 0.4:
        noise = sqrt(1 / small.rows + 1 / large.rows)
        is_alike = abs(large_position - small_position) < 3 * noise
        return factor >= LEAST_CENTERED_FACTOR and has_enough_values and is_alike
    is_far_from_zero = min(small_position, large_position) > 1 and large.mean >= LEAST_CERTAIN_FACTOR * small.mean
    if factor >= LEAST_CERTAIN_FACTOR and (has_same_shape or is_far_from_zero):
        return True
    if not has_enough_values or small.classes != large.classes:
        return False
    if factor >= LEAST_FACTOR and has_same_shape:
        # One outlier raises mean and deviation too, but leaves the mean within its own standard error.
        return large.mean / small.mean >= LEAST_FACTOR and abs(large_position) * sqrt(large.rows) > 4
    are_apart = abs(large.mean - small.mean) > 1.3 * (large.deviation + small.deviation)
    return are_apart and any(
        isclose(large.mean, ratio * small.mean + offset, rel_tol=0.07) and isclose(factor, ratio, rel_tol=0.25)
        for ratio, offset in KNOWN_CONVERSIONS
    )


def _format(number: float) -> str:
    return f"{number:,.0f}" if 1e3 <= abs(number) < 1e15 else f"{number:.3g}"
