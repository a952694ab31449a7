"""The law of graph files: what NetworkX saves is read back as that graph, or refused if the file cannot tell.

For example, `(0, 0) (0, 1)` is one edge of a grid, and adjacency lists keep their nodes without neighbors.
"""

import re
import warnings
from pathlib import Path
from typing import Any

import networkx as nx
import pytest

from decentral.errors import ConfigError
from decentral.topology.files.file_graph import Reading, has_odd_labels
from decentral.topology.files.graph_files import read_file

from .saved_graphs import SEPARATORS, WRITERS, draw_graphs

EDGE_LISTS = ("data.", "bare.", "weighted.")


def is_adjacency_list(name: str) -> bool:
    return name.endswith(".adjlist") or name == "neighbors.txt"


def find_excuse(graph: nx.Graph, name: str) -> str | None:
    """Return why a file may be refused; None if it must be read."""
    if name == "multiline.adjlist":
        return "it is a format that we do not read"
    if name == "matrix.csv" and len(graph) == 3 and nx.to_numpy_array(graph).max() > 1:
        return "three rows of whole numbers may be edges with weights"
    if not (name.startswith(EDGE_LISTS) or is_adjacency_list(name)):
        return None
    stem, suffix = name.split(".")
    separator = SEPARATORS[stem if suffix == "adjlist" else suffix]
    words = [node for node in graph if isinstance(node, str)]
    if any(separator in word for word in words):
        return "names contain the separator"
    if not graph.size():
        return "a list without edges does not show its separator"
    if is_adjacency_list(name):
        return None
    if nx.number_of_isolates(graph):
        return "a list of edges lacks the nodes without one"
    if words and len(words) < len(graph):
        return "a word among numbers may be a slip"
    if suffix == "txt" and all(f"{i}{j}".count(",") == 1 for i, j in graph.edges()):
        return "with one comma in each line, it is a table too"
    first = next(iter(graph.edges()))
    if first == (len(graph) - 1, graph.size() - 1):
        return "the first edge may count nodes and edges"
    if name.startswith("weighted.") and graph.size() == 3:
        return "three rows may be a matrix"
    return None


def is_file_of_another_graph(graph: nx.Graph, name: str) -> bool:
    """Return whether a file is also the usual list of another graph, as `0,3` and `2,0` are two edges."""
    if name.endswith(".txt") and graph.size() == 1 and any("," in node for node in graph if isinstance(node, str)):
        return True
    return name == "matrix.csv" and len(graph) == 2


def list_arcs(graph: nx.Graph, names: dict[Any, Any], has_weights: bool) -> dict[tuple[Any, Any], float]:
    edges = graph.to_directed(as_view=True).edges(data="weight", default=1)
    return {(names[i], names[j]): round(float(weight), 9) if has_weights else 1 for i, j, weight in edges}


def is_same(found: nx.Graph, graph: nx.Graph, name: str) -> bool:
    """Compare two graphs node by node: by the rows of a matrix, by the order of numbers, or else by the names."""
    is_matrix = name.startswith("matrix.")
    if len(found) != len(graph) or not (is_matrix or found.is_directed() == graph.is_directed()):
        return False
    has_weights = not (graph.is_multigraph() or name.startswith("bare.") or is_adjacency_list(name))
    if is_matrix or all(isinstance(node, int) for node in graph):
        numbers = {node: number for number, node in enumerate(graph if is_matrix else sorted(graph))}
        return list_arcs(found, {node: node for node in found}, has_weights) == list_arcs(graph, numbers, has_weights)
    if any(isinstance(node, int) for node in graph):  # numbers among names keep no name
        return nx.is_isomorphic(nx.DiGraph(found), nx.DiGraph(graph))

    def spell(label: Any) -> str:  # GML has tuples without spaces
        return re.sub(r"[ ']|,(?=\))", "", str(label))

    read = list_arcs(found, {node: spell(label) for node, label in found.nodes(data="name")}, has_weights)
    return read == list_arcs(graph, {node: spell(node) for node in graph}, has_weights)


def judge(graph: nx.Graph, path: Path) -> str:
    """Return `right`, `another graph`, or the error by which a file is refused."""
    is_list = path.name.startswith(EDGE_LISTS) or is_adjacency_list(path.name)
    try:
        found = read_file(path, Reading(directed=True if is_list and graph.is_directed() else None))
    except ConfigError as error:
        return str(error)
    if has_odd_labels(found):
        return "validation refuses its labels"
    if is_same(found.graph, graph, path.name):
        return "right"
    if not len(found.graph) or not nx.is_connected(found.graph.to_undirected()):
        return "validation refuses it as not connected"
    linked = graph.subgraph(node for node, degree in graph.degree if degree)
    if path.name.startswith(EDGE_LISTS) and is_same(found.graph, linked, path.name):
        return "validation refuses its number of nodes"
    return "another graph"


def find_violations(folder: Path, seed: int, variants: int) -> list[str]:
    violations, right = [], set()
    for title, graph in draw_graphs(seed, variants):
        for name, write in WRITERS.items():
            if is_file_of_another_graph(graph, name):
                continue
            try:
                with warnings.catch_warnings(action="ignore"):
                    write(graph, folder / name)
            except (nx.NetworkXError, TypeError, ValueError):  # the format cannot hold the graph's data
                continue
            verdict = judge(graph, folder / name)
            if verdict == "right":
                right.add(name)
            elif verdict == "another graph" or "\n" in verdict or find_excuse(graph, name) is None:
                violations.append(f"seed {seed}, {title}, {name}: {verdict}")
    return violations + [f"{name} is never read" for name in WRITERS.keys() - right - {"multiline.adjlist"}]


def test_what_networkx_saves_is_read_back_or_refused(tmp_path: Path) -> None:
    assert not find_violations(tmp_path, seed=0, variants=1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 4))
def test_the_same_with_more_sizes_and_labels(tmp_path: Path, seed: int) -> None:
    assert not find_violations(tmp_path, seed, variants=6)
