"""Static exponential graph: node i is a neighbor of i + 2^k and i - 2^k for every 2^k below n.

The degree is about 2 log2 n, and the spectral gap about 1 / log n (Ying et al. 2021, arXiv:2110.13363). The paper's
graph is directed, and has only the edges to i + 2^k; this is its undirected form.
"""

import networkx as nx


def build(nodes: int) -> nx.Graph:
    return nx.circulant_graph(nodes, [2**k for k in range((nodes - 1).bit_length())])
