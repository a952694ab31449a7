"""One-peer exponential graph: in turn t node i sends only to i + 2^t, for t = 0, 1, ... below log2 n, periodically.

The graph is directed, with weights 1/2. If n is a power of two, one period gives the exact mean (Ying et al. 2021,
arXiv:2110.13363). Otherwise it does not: with 6 nodes the error is 0.354 (Frobenius norm).

Note: One period gives the exact mean only if n is a power of two. `base_k` is always exact.
"""

import networkx as nx

WEIGHTS = "uniform"


def build(nodes: int) -> list[nx.DiGraph]:
    return [_shift(nodes, 2**k) for k in range((nodes - 1).bit_length())] or [nx.empty_graph(nodes)]


def _shift(nodes: int, by: int) -> nx.DiGraph:
    return nx.DiGraph((i, (i + by) % nodes) for i in range(nodes))
