"""For each parser of ours, an ordinary file that it reads and its library does not.

If a library learns to read its files, this test fails, and the parser may go.
"""

import json
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import networkx as nx
import pandas as pd
import pydot
import pytest

from decentral.topology.files.graph_files import read_file
from tests.support.combinations import for_each_row

D3 = {
    "nodes": [{"id": name} for name in ("Oslo", "Rome", "Lima")],
    "links": [{"source": 0, "target": 1}, {"source": 1, "target": 2}],
}


def read_dot(path: Path) -> nx.Graph:
    return nx.nx_pydot.from_pydot(pydot.graph_from_dot_data(path.read_text())[0])


def read_node_links(path: Path) -> nx.Graph:
    document = json.loads(path.read_text())
    return nx.node_link_graph(document | {"edges": document["links"]})


def read_matrix(path: Path) -> nx.Graph:
    return nx.from_pandas_adjacency(pd.read_csv(path, index_col=0, sep=None, engine="python"))


def is_path_of_three(read: Callable[[Path], nx.Graph], path: Path) -> bool:
    try:
        with warnings.catch_warnings(action="ignore"):
            graph = read(path)
    except (TypeError, ValueError, KeyError, nx.NetworkXError):
        return False
    return nx.is_isomorphic(nx.Graph(graph), nx.path_graph(3))


@for_each_row(
    ("name", "text", "read_by_library"),
    [
        ("grid.edgelist", "(0, 0) (0, 1) {}\n(0, 1) (0, 2) {}\n", nx.read_edgelist),
        ("numpy.edgelist", "0 1 {'weight': np.float64(0.5)}\n1 2 {'weight': np.float64(0.5)}\n", nx.read_edgelist),
        ("printed.txt", "[(0, 1), (1, 2)]\n", nx.read_edgelist),
        ("arrows.txt", "0 -> 1\n1 -> 2\n", nx.read_edgelist),
        ("grid.adjlist", "# a.py\n# GMT Mon\n#\n(0, 0) (0, 1)\n(0, 1) (0, 2)\n(0, 2)\n", nx.read_adjlist),
        ("excel.adjlist", "a,b,c\nb,,\nc,,\n", partial(nx.read_adjlist, delimiter=",")),  # pads ragged rows
        ("triangle.csv", ",a,b,c\na,,1,\nb,,,1\nc,,,\n", read_matrix),  # empty cells become edges
        ("numbered.csv", ",0,1,2\n0,0,1,0\n1,1,0,1\n2,0,1,0\n", read_matrix),  # as pandas itself saves it
        ("d3.json", json.dumps(D3), read_node_links),
        ("cluster.dot", "graph { subgraph cluster_site { a -- b } b -- c }", read_dot),
        ("ports.dot", "graph { a -- b:eth0; b:eth1 -- c }", read_dot),
        ("list.net", "*Vertices 3\n1 a\n2 b\n3 c\n*Edgeslist\n2 1 3\n", nx.read_pajek),
    ],
)
def test_the_library_misreads_a_path_of_three_nodes(tmp_path: Path, name: str, text: str, read_by_library) -> None:
    (tmp_path / name).write_text(text)
    assert is_path_of_three(lambda path: read_file(path).graph, tmp_path / name)
    assert not is_path_of_three(read_by_library, tmp_path / name)


@pytest.mark.filterwarnings("ignore")
def test_pydot_cuts_the_unit_from_a_number(tmp_path: Path) -> None:
    """So its grammar is of no use either: this link would have 1 Mbit/s."""
    (tmp_path / "a.dot").write_text("graph { 0 -- 1 [capacity=1Gbps] }")
    assert read_file(tmp_path / "a.dot").graph.edges[0, 1]["capacity"] == "1Gbps"
    (graph,) = pydot.graph_from_dot_data((tmp_path / "a.dot").read_text())
    assert graph.get_edges()[0].get("capacity") == "1"
