"""Corrects mixing weights that miss a sum of 1 only because they were written with a few digits, as 0.33333 is."""

import numpy as np

from decentral.topology.stochastic_matrices import TOLERANCE, Floats, Integers

MIN_DECIMALS = 3
"""Weights such as 0.3 or 0.45 are taken as exact, so that a slip in them is refused."""

MAX_SCALINGS = 10_000


def correct_rounding(arcs: Integers, weights: Floats, own: Floats, is_symmetric: bool) -> tuple[Floats, Floats]:
    """Return weights with which each node gives away exactly 1; those given, if rounding does not explain their sums.

    A symmetric matrix stays symmetric, and one whose rows sum to 1 up to rounding becomes doubly stochastic.

    Args:
        arcs: `(A, 2)` sender and receiver.
        weights: `(A,)` of the arcs.
        own: `(n,)` weight of each node's own model; negative for a node without one whose arcs exceed 1.
    """
    nodes = np.arange(len(own))
    senders, receivers = (np.concatenate([ends, nodes]) for ends in arcs.T)
    values = np.concatenate([weights, np.maximum(own, 0.0)])
    errors = _bound_errors(values)

    def is_near_one(ends: Integers) -> bool:
        return bool((np.abs(np.bincount(ends, values) - 1) <= np.bincount(ends, errors) + TOLERANCE).all())

    if not is_near_one(senders):
        return weights, own
    if is_symmetric:
        scaled = weights / max(1.0, np.bincount(arcs[:, 0], weights).max(initial=0))
        return scaled, np.maximum(1 - np.bincount(arcs[:, 0], scaled, len(own)), 0.0)
    for _ in range(MAX_SCALINGS if is_near_one(receivers) else 0):  # Sinkhorn's iteration
        values = values / np.bincount(senders, values)[senders]
        rows = np.bincount(receivers, values)
        if np.abs(rows - 1).max() <= TOLERANCE / 10:
            break
        values = values / rows[receivers]
    values = values / np.bincount(senders, values)[senders]
    return values[: len(weights)], values[len(weights) :]


def _bound_errors(values: Floats) -> Floats:
    """Return half a unit of each value's last digit, for a fixed number of decimals or of significant digits."""
    texts = [f"{value:.12f}".rstrip("0") for value in np.unique(values).tolist()]
    decimals = max(len(text.partition(".")[2]) for text in texts)
    if decimals < MIN_DECIMALS:
        return np.zeros_like(values)
    digits = max(MIN_DECIMALS, *(len(text.replace(".", "").lstrip("0")) for text in texts))
    leading = np.ceil(np.log10(np.maximum(values, TOLERANCE)))
    return np.where(values > 0, 0.5 * 10.0 ** np.maximum(-decimals, leading - digits), 0.0)
