"""Finds how much of an average may move the outer momentum, so that no disagreement between nodes grows.

Let W be the product of all streams' averages, in the order of their colors, and g the share of `outer_momentum.py`.
Without gradients, a pass multiplies the disagreement along an eigenvalue l of W by the roots z of

    z^2 - (l + mu - mu^2 g (1 - l)) z + mu l

With one or two colors, l is between 0 and 1, and both roots are at most max(l, mu). More colors can hand a disagreement
round in a circle, as the center of a star does among its leaves. Then l is complex, and the momentum can amplify it.
"""

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from decentral.algorithms.streaming.groups import Stream, color_streams

MOST_ANALYZED_NODES = 1024
"""On more nodes, the eigenvalues would take many seconds, so the worst ones that W can have stand in for them."""


def compute_share(momentum: float, *, is_shared: bool = False) -> float:
    """Return g before any damping; `is_shared` says that all nodes are in one stream, where it needs no limit."""
    return min(1 / (1 + momentum), 1.0 if is_shared else (1 - momentum) / momentum)


@lru_cache(maxsize=16)
def find_damping(streams: tuple[Stream, ...], momentum: float) -> float:
    """Return the factor on g, a power of 1/2, with which each disagreement fades at least half as fast as at g = 0."""
    colors = color_streams(streams)
    if len(colors) <= 2:
        return 1.0
    groups = [streams[index].members for color in colors for index in sorted({*color.values()})]
    values = _compute_eigenvalues(groups, len(colors))
    allowed = (1 + np.maximum(abs(values), momentum)) / 2 + 1e-9
    for damping in (0.5**power for power in range(16)):
        middle = (values + momentum - momentum**2 * damping * compute_share(momentum) * (1 - values)) / 2
        spread = np.sqrt(middle**2 - momentum * values)
        if (np.maximum(abs(middle + spread), abs(middle - spread)) <= allowed).all():
            return damping
    return 0.0


def _compute_eigenvalues(groups: list[tuple[int, ...]], colors: int) -> NDArray[np.complex128]:
    """Return the eigenvalues of W, given the groups in the order in which they average."""
    nodes = 1 + max(map(max, groups))
    if nodes > MOST_ANALYZED_NODES:
        # Each color is a projection, which shortens a vector by the cosine of the angle through which it turns it.
        angles = np.geomspace(1e-3, np.pi, 256)
        return np.asarray(np.cos(angles / colors) ** colors * np.exp(1j * angles))
    product = np.eye(nodes)
    for members in groups:
        product[[*members]] = product[[*members]].mean(0)
    return np.linalg.eigvals(product).astype(np.complex128)
