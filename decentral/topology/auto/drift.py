"""An estimate of how far nodes drift apart under some groups, by which plans are compared.

A node's line is taken to be as fast as its best link. Streams share lines and links, and all speed up alike until one
of theirs is full. A stream that makes r passes a second shrinks its members' differences at the rate r, which gives a
Laplacian; the inverses of its eigenvalues are the times for which the differences grow. They grow like random walks.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import combinations

import numpy as np

from decentral.topology.stochastic_matrices import Floats

HELD_SHARE = 1 / 8
"""Of the model, what each member of a group keeps from other streams by fragments in flight; fitted to simulations."""


def estimate_drift_s(groups: Sequence[Sequence[int]], costs: Floats) -> float:
    """Return the square of the mean root of those times, where `costs: (n, n)` are the seconds of a model by link."""
    passes_s, is_member = 1 / _share_links(groups, costs), np.zeros((len(groups), len(costs)))
    for row, members in zip(is_member, groups, strict=True):
        row[members] = 1
    sizes = is_member.sum(1)
    held_s = (HELD_SHARE * sizes) ** 2 * passes_s
    passes_s += is_member @ (held_s @ is_member) / sizes - held_s
    laplacian = np.diag((1 / passes_s) @ is_member) - is_member.T @ (is_member / (passes_s * sizes)[:, None])
    return float(np.mean(np.linalg.eigvalsh(laplacian)[1:] ** -0.5) ** 2)


def _share_links(groups: Sequence[Sequence[int]], costs: Floats) -> Floats:
    """Return the passes a second of each group."""
    by_resource: dict[int | tuple[int, int], Floats] = defaultdict(lambda: np.zeros(len(groups)))
    for index, members in enumerate(groups):
        for i in members:
            by_resource[i][index] = 2 * (1 - 1 / len(members)) * costs[i].min()
        for i, j in combinations(members, 2):
            by_resource[i, j][index] = 2 / len(members) * costs[i, j]
    busy_s, rates = np.array([*by_resource.values()]), np.zeros(len(groups))
    growth = np.array([*map(len, groups)], float)
    while growth.any():
        open_s = busy_s[busy_s @ growth > 0]
        room = (1 - open_s @ rates) / (open_s @ growth)
        rates += room.min() * growth
        growth[open_s[room.argmin()] > 0] = 0
    return rates
