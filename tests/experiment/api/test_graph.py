"""`decentral.Graph` against closed forms."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

import decentral


def test_a_ring_has_the_spectrum_of_its_circulant_matrix() -> None:
    ring = decentral.Graph("ring", nodes=8)
    expected = (1 + 2 * np.cos(2 * np.pi * np.arange(8) / 8)) / 3
    np.testing.assert_allclose(np.sort(ring.eigenvalues), np.sort(expected), atol=1e-12)
    assert ring.eigenvalues[0] == pytest.approx(1)
    assert ring.analysis.gap == pytest.approx(1 - (1 + 2**0.5) / 3)
    l2 = expected**2
    assert ring.effective_neighbors(0.5) == pytest.approx(2 / np.mean(l2 / (1 - 0.5 * l2)))


def test_a_graph_of_networkx_and_its_picture() -> None:
    graph = decentral.Graph(nx.complete_graph(5), weights="uniform")
    np.testing.assert_allclose(graph.matrix(), 1 / 5)
    assert graph.effective_neighbors() == pytest.approx(5)
    assert repr(graph) == "Graph graph: 5 nodes, 10 edges, spectral gap 1"
    content, size = graph._repr_png_()
    assert content.startswith(b"\x89PNG")
    assert size["width"] > 100


@pytest.mark.parametrize(
    ("name", "options", "line"),
    [
        ("random_regular", {"degre": 3}, "topology.degre: unknown key; did you mean 'degree'?"),
        ("ring", {"nodes": 0}, "nodes: found 0; required: an integer, at least 1"),
        ("rnig", {}, "topology: the gallery has no topology 'rnig'; did you mean 'ring'?"),
    ],
)
def test_bad_input_gets_one_line(name: str, options: dict[str, Any], line: str) -> None:
    with pytest.raises(decentral.ConfigError) as caught:
        decentral.Graph(name, **options)
    assert str(caught.value).startswith(line)
