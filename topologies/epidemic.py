"""Epidemic graph: in each turn every node sends to a few others, chosen at random (de Vos et al. 2023).

With `balanced` (EL-Oracle), each turn is a random regular graph: a node receives from the nodes to which it sends, with
weights 1 / (s + 1). Otherwise (EL-Local), each node samples its own s recipients, and receives from s others on
average, sometimes from none. That matrix is column-stochastic, with weights 1 / (s + 1). Use it with push-sum, or with
the algorithm `epidemic`, which takes the unweighted mean of what it received.

Note: Any two nodes may be paired, so each node needs a link to all others. With `balanced=False`, use push-sum or the
algorithm `epidemic`.

The paper (arXiv:2310.01972) advises s = log2 n.
"""

import networkx as nx
import numpy as np

from decentral.topology.graph_validation import check_size

WEIGHTS = "column-stochastic"


def build(nodes: int, *, recipients: int | None = None, balanced: bool = True, seed: int = 0) -> nx.Graph:
    """Each node sends to `recipients` others, 2 by default. With `balanced`, it also receives from them."""
    s = _recipients(nodes, recipients)
    if balanced and s * nodes % 2:
        raise ValueError(f"recipients={s} and nodes={nodes} are both odd, which no graph allows; change one of them")
    if seed < 0:
        raise ValueError(f"seed={seed}; required: 0 or more")
    check_size(nodes, nodes * (nodes - 1) // 2)
    return nx.complete_graph(nodes, create_using=nx.Graph if balanced else nx.DiGraph)


def schedule(turn: int, nodes: int, *, recipients: int | None = None, balanced: bool = True, seed: int = 0) -> nx.Graph:
    s, random = _recipients(nodes, recipients), np.random.default_rng([seed, turn])
    if balanced:
        return nx.random_regular_graph(s, nodes, seed=int(random.integers(2**31)))
    graph = nx.empty_graph(nodes, create_using=nx.DiGraph)
    for node in range(nodes):
        drawn = random.choice(nodes - 1, s, replace=False) if s else []
        graph.add_edges_from((node, int(other) + (other >= node)) for other in drawn)
    return graph


def _recipients(nodes: int, asked: int | None) -> int:
    if asked is None:
        return min(2, nodes - 1)
    if not 1 <= asked < nodes:
        raise ValueError(f"recipients={asked} for nodes={nodes}; a node sends to 1 to nodes-1 others")
    return asked
