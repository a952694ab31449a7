"""Double binary trees: a binary tree and its mirror image, whose inner nodes are the first one's leaves.

RelaySGD relays half of the model along each tree (Vogels et al. 2021, arXiv:2110.04175), as NCCL's all-reduce does
(Sanders, Speck and Traff 2009). RelaySGD needs `apart`, which uses the two trees in alternating turns. By default the
graph is the union of both trees, for gossip. Its degree is at most 4. At n = 32 its spectral gap is 0.134, against
0.0097 for `tree`.
"""

import networkx as nx


def build(nodes: int, *, apart: bool = False) -> nx.Graph | list[nx.Graph]:
    """`apart` makes the trees alternating turns, as `relay-sgd` needs, instead of one graph."""
    last = nodes - 1
    tree = nx.empty_graph(nodes)
    tree.add_edges_from(((i - 1) // 2, i) for i in range(1, nodes))
    mirrored = nx.empty_graph(nodes)
    mirrored.add_edges_from((last - i, last - j) for i, j in tree.edges)
    return [tree, mirrored] if apart else nx.compose(tree, mirrored)
