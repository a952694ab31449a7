"""Random connected graphs, and a check of their mixing matrices."""

import networkx as nx
import numpy as np
from hypothesis import strategies as st

from decentral.topology.graph_validation import validate_graph


@st.composite
def connected_graphs(draw):
    """A random spanning tree and random further edges, some nodes with a self-loop."""
    nodes = draw(st.integers(1, 24))
    graph = nx.empty_graph(nodes)
    graph.add_edges_from((draw(st.integers(0, i - 1)), i) for i in range(1, nodes))
    pairs = st.tuples(st.integers(0, nodes - 1), st.integers(0, nodes - 1))
    graph.add_edges_from(draw(st.lists(pairs, max_size=60)))
    return validate_graph(graph, nodes, "drawn.py")


def assert_doubly_stochastic(W):
    assert (W >= 0).all()
    assert np.abs(W.sum(axis=0) - 1).max() <= 1e-12
    assert np.abs(W.sum(axis=1) - 1).max() <= 1e-12
    assert np.abs(W - W.T).max() <= 1e-12
