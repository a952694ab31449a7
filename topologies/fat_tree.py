"""Fat tree: the k^3 / 4 hosts of a data center with k-port switches. The switches themselves are not nodes.

There are k pods, each with k/2 edge switches of k/2 hosts (Al-Fares, Loukissas and Vahdat 2008). A host's neighbors are
the other hosts of its switch, the hosts at the same position under the other switches of its pod, and the hosts at the
same position in the other pods. The degree is 2 k - 3, the diameter 3, and all weights are 1 / (2 k - 2). For k > 2 the
spectral gap is k / (4 (k - 1)), above 1/4 at any size.
"""

from itertools import combinations, product

import networkx as nx


def build(nodes: int) -> nx.Graph:
    ports = next(k for k in range(2, nodes + 3, 2) if k**3 // 4 >= nodes)
    if ports**3 // 4 != nodes:
        sizes = " or ".join(str(k**3 // 4) for k in (ports - 2, ports) if k)
        raise ValueError(f"nodes={nodes}; a fat tree of k-port switches has k^3/4 hosts: {sizes}; or use racks")
    half = ports // 2
    number = {place: node for node, place in enumerate(product(range(ports), range(half), range(half)))}
    graph = nx.empty_graph(nodes)
    for axis, length in enumerate((ports, half, half)):
        for place in (place for place in number if place[axis] == 0):
            line = [number[(*place[:axis], step, *place[axis + 1 :])] for step in range(length)]
            graph.add_edges_from(combinations(line, 2))
    return graph
