"""Files as public collections and older programs have them, and files that can be read two ways."""

import json
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import scipy.io

from decentral.errors import ConfigError, Notice
from decentral.experiment.api.graph import Graph
from decentral.integrations.loop.arguments.settings import resolve_routes, resolve_topology
from decentral.topology.files.file_graph import Reading
from decentral.topology.files.graph_files import read_file
from tests.support.combinations import for_each_row


def write_links(ids: list[Any], graph: Any) -> str:
    links = [{"source": 0, "target": 1}, {"source": 1, "target": 2}]
    return json.dumps({"graph": graph, "nodes": [{"id": name} for name in ids], "links": links})


@for_each_row(
    ("name", "text"),
    [
        ("rocketfuel.txt", "Ulm,+DE7 Linz,+AT2 3\nLinz,+AT2 Ulm,+DE7 3\nLinz,+AT2 Brno5 1.5\nBrno5 Linz,+AT2 1.5\n"),
        ("names.json", write_links(["x", "y", "z"], {})),
        ("from one.json", write_links([1, 2, 3], {})),
        ("oldest.json", write_links([0, 1, 2], [])),
        ("d3.json", write_links(["x", "y", "z"], {}).replace('"id"', '"name"')),
        ("pandas.tsv", "\t(0, 0)\t(0, 1)\t(0, 2)\n(0, 0)\t0\t1\t0\n(0, 1)\t1\t0\t1\n(0, 2)\t0\t1\t0\n"),
        ("pandas.csv", ",i,j,k\ni,0,1,0\nj,1,0,1\nk,0,1,0\n"),
        ("hashes.csv", "source,target\ngpu#0,gpu#1\ngpu#1,gpu#2\n"),
        ("pydot.dot", "strict graph { hub; 1; 2; hub -- 1; 1 -- 2; }"),
    ],
)
def test_a_path_of_three_nodes(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert list(read_file(tmp_path / name).graph.edges) == [(0, 1), (1, 2)]


def test_a_matrix_of_two_tuples_is_no_list_of_edges(tmp_path: Path) -> None:
    (tmp_path / "a.tsv").write_text("\t(0, 0)\t(0, 1)\n(0, 0)\t0.0\t4.0\n(0, 1)\t4.0\t0.0\n")
    assert list(read_file(tmp_path / "a.tsv").graph.edges(data="weight")) == [(0, 1, 4.0)]


def test_the_oldest_json_names_positions_even_if_they_are_ids_too(tmp_path: Path) -> None:
    for graph, hub in (([], 2), ({}, 1)):
        (tmp_path / "a.json").write_text(write_links([0, 2, 1], graph))
        assert read_file(tmp_path / "a.json").graph.degree[hub] == 2


def test_the_matrix_of_suitesparse(tmp_path: Path) -> None:
    star = nx.to_scipy_sparse_array(nx.star_graph(4), dtype=float)
    scipy.io.savemat(tmp_path / "a.mat", {"Problem": {"title": "a star", "A": star, "Zeros": 0 * star, "id": 7}})
    assert list(read_file(tmp_path / "a.mat").graph.edges) == list(nx.star_graph(4).edges)


@for_each_row(
    ("text", "message"),
    [
        ("3 2\n2 1\n1 0\n", "line 1 may be the edge 3-2, or count 3 nodes and 2 edges"),
        ("0 1 2\n1 3 1\n2 1 4\n", "may be a matrix, or edges with weights"),
        ("hub node 1 {}\nhub node 2 {}\n", "if that is part of a name, save it with a `delimiter`"),
        ("(0, 0) (0, 1) {} x\n(0, 1) (1, 1) {} y\n", "line 1 has '{} x' after the edge"),
    ],
)
def test_what_can_be_read_in_two_ways_is_refused(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "a.txt").write_text(text)
    with pytest.raises(ConfigError, match=message):
        read_file(tmp_path / "a.txt")


SHIFTS = [np.roll(np.eye(7), shift, axis=1) for shift in range(7)]


@pytest.mark.filterwarnings("ignore:.*(directed, since|second node applies|no self-weight)")
@for_each_row("digits", ["%.3f", "%.5f", "%.4g"])
@for_each_row(
    ("matrix", "kind"),
    [
        ((SHIFTS[0] + SHIFTS[1] + SHIFTS[6]) / 3, "symmetric"),
        (sum(SHIFTS[1:]) / 6, "symmetric"),
        ((SHIFTS[0] + SHIFTS[1] + 3 * SHIFTS[3][[1, 0, 2, 3, 4, 5, 6]] + SHIFTS[2]) / 6, "doubly-stochastic"),
    ],
)
def test_rounded_weights_are_corrected(tmp_path: Path, digits: str, matrix: Any, kind: str) -> None:
    np.savetxt(tmp_path / "w.csv", matrix, digits, ",")
    with pytest.warns(Notice, match="its rounded weights were corrected by up to"):
        graph = Graph(str(tmp_path / "w.csv"), weights="given")
    assert graph.topology.schedule.matrix(0).kind == kind
    assert graph.matrix() == pytest.approx(matrix.T, abs=2e-3)


@for_each_row("third", [0.3, 0.33, 0.33331])
def test_weights_that_rounding_does_not_explain_are_refused(tmp_path: Path, third: float) -> None:
    np.savetxt(tmp_path / "w.csv", third * (SHIFTS[0] + SHIFTS[1] + SHIFTS[6]), "%g", ",")
    with pytest.raises(ConfigError, match=r"sums to 0\.9"):
        Graph(str(tmp_path / "w.csv"), weights="given")


def test_a_path_object_names_a_file(tmp_path: Path) -> None:
    path = tmp_path / "a.gml"
    nx.write_gml(nx.star_graph(2), path)
    for topology in (Graph(path).topology, resolve_topology(path, 3, None), resolve_topology({"name": path}, 3, None)):
        assert topology.edges == ((0, 1), (0, 2))
    with pytest.raises(ConfigError, match="holds 3 nodes for nodes=4"):
        resolve_routes(path, 4)


@for_each_row("digits", ["%.18e", "%f", "%.2f"])
@for_each_row("edges", [[(0, 2), (1, 2)], [(0, 2), (1, 2), (1, 3)], [(0, 2), (1, 2), (1, 11), (10, 11)]])
def test_nodes_that_numpy_writes_as_floats_keep_their_order(tmp_path: Path, digits: str, edges: Any) -> None:
    np.savetxt(tmp_path / "a.txt", edges, digits)
    expected = nx.convert_node_labels_to_integers(nx.Graph(edges), ordering="sorted")
    assert nx.utils.edges_equal(read_file(tmp_path / "a.txt").graph.edges, expected.edges)


def test_a_stored_run_keeps_its_order_of_such_nodes(tmp_path: Path) -> None:
    np.savetxt(tmp_path / "a.txt", [(0, 2), (2, 1), (1, 4), (4, 3)])
    graph = read_file(tmp_path / "a.txt", Reading(predates_checks=True)).graph
    assert nx.utils.edges_equal(graph.edges, nx.path_graph(5).edges)


def test_a_misspelled_row_of_a_matrix_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(",Oslo,Bern,Rome\nOslo,0,1,1\nBerne,1,0,1\nRome,1,1,0\n")
    with pytest.raises(ConfigError, match="line 3 begins with 'Berne', which is the name of no column"):
        read_file(tmp_path / "a.csv")
