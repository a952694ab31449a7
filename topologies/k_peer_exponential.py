"""k-peer exponential graph: in turn t node i receives from i + j (k + 1)^t for j = 1..k, periodically.

The graph is directed, with weights 1 / (k + 1) and floor(log n / log(k + 1)) turns. If n is a power of k + 1, one
period gives the exact mean. Otherwise its error in spectral norm is max_i |sin(pi i m / n) / (m sin(pi i / n))|, with m
= (k + 1)^turns (Niwa et al. 2025). For n = 17 and k = 2, this formula gives 0.602.
"""

from itertools import count, takewhile

import networkx as nx

from decentral.topology.graph_validation import check_size

WEIGHTS = "uniform"


def build(nodes: int, *, k: int = 1) -> list[nx.DiGraph]:
    """In each turn a node receives from `k` neighbors, and sends to `k`."""
    if k < 1:
        raise ValueError(f"k={k}; a node has 1 neighbor or more in each turn")
    if nodes == 1:
        return [nx.empty_graph(1)]
    if nodes <= k:
        raise ValueError(f"k={k} for nodes={nodes}; a node has at most nodes-1 neighbors: lower k")
    check_size(nodes, k * nodes)
    steps = takewhile(lambda step: step * (k + 1) <= nodes, ((k + 1) ** turn for turn in count()))
    return [nx.DiGraph(((i + j * step) % nodes, i) for i in range(nodes) for j in range(1, k + 1)) for step in steps]
