"""Files of real networks: parallel links, counts before the edges, matrices with names, and all of Graphviz's edges."""

import json
import warnings
from pathlib import Path

import networkx as nx
import pytest

from decentral.errors import ConfigError, Notice
from decentral.experiment.api.graph import Graph
from decentral.topology.files.graph_files import read_file
from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral
from tests.support.combinations import for_each_row


def list_edges(file: Path, text: str) -> set[str]:
    """Return the edges of a text by the names of their nodes, such as `ab`; undirected ones in ascending order."""
    file.write_text(text)
    graph = read_file(file).graph
    names = {node: name or str(node) for node, name in graph.nodes(data="name")}
    order = list if graph.is_directed() else sorted
    return {"".join(order((names[i], names[j]))) for i, j in graph.edges}


@for_each_row(
    ("text", "edges"),
    [
        ("graph { 0 -- 1; 0 -- {2 3} }", "01 02 03"),
        ("graph { {a b} -- {c; d} -- e }", "ac ad bc bd ce de"),
        ("graph { a, b -- c }", "ac bc"),
        ("graph { a:n -- b:port:s }", "ab"),
        ("graph { a -- subgraph s { b -- c { d } } }", "ab ac ad bc"),
        ("graph { subgraph s { a b } c -- subgraph s { } }", "ac bc"),
        (
            'strict GRAPH g { rankdir=LR; subgraph cluster_0 { label="x -- y"; a -- b } b -- c [x=1; y=2][z=3] }',
            "ab bc",
        ),
        ('graph { a [label=<<b>x -- y</b>>]; a -- "b" + "c"; "node" -- a }', "abc anode"),
        ("digraph { a -> {b c} -> a }", "ab ac ba ca"),
        ("digraph { a -> b [dir=both]; { edge [dir=none]; b -> c } c -> d; a -> d [dir=back] }", "ab ba bc cb cd da"),
    ],
)
def test_graphviz_has_the_edges_that_it_draws(tmp_path: Path, text: str, edges: str) -> None:
    """Braces do not end a statement, so `0 -- {2 3}` has two edges. Ports are no nodes."""
    assert list_edges(tmp_path / "a.dot", text) == set(edges.split())


def test_default_weights_of_graphviz_hold_within_their_braces(tmp_path: Path) -> None:
    (tmp_path / "a.gv").write_text("graph { 0 -- 1; { edge [weight=2]; 1 -- 2; 2 -- 3 [weight=3] } 3 -- 0 }")
    weights = {(i, j): weight for i, j, weight in read_file(tmp_path / "a.gv").graph.edges(data="weight")}
    assert weights == {(0, 1): None, (1, 2): 2, (2, 3): 3, (0, 3): None}


@for_each_row(
    ("name", "text", "message"),
    [
        ("a.dot", "graph {\n a -- b;\n c --\n}", "line 4 has '}' in place of a name"),
        ("a.dot", "graph { a -- b", "has the end of the file in place of a name"),
        ("a.dot", "graph { a -- b [weight=heavy] }", "the weight 'heavy', which is no number"),
        ("a.edges", "5\n0 1\n1 2\n", "begins with the count 5, but has 2 edges between 3 nodes"),
        ("a.csv", ",a,b,c\na,0,1,1\nb,1,0,far\nc,1,1,0\n", "line 3 has 'far' in a matrix of numbers"),
    ],
)
def test_a_fault_is_named(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        list_edges(tmp_path / name, text)


@for_each_row(
    ("text", "edges"),
    [
        ("3\n0 1\n1 0\n1 2\n2 1\n", "01 12"),
        ("3\n0,1\n1,2\n", "01 12"),
        ("3\n2\n0 1\n1 2\n", "01 12"),
        ("3 3\n1 2\n2 3\n3 1\n", "01 12 02"),
        ("3 2\n1 2 0.5\n1 3 0.5\n", "01 02"),
        ("3\n0 1 0\n1 0 1\n0 1 0\n", "01 12"),
        ("ms,a,b,c\na,,3,\nb,3,,5\nc,,5,\n", "ab bc"),
        (";a;b;c\nc;0;0,5;-\na;-;1;0\nb;1;-;0,5\n", "ab bc"),
        ('"a" "b" "c"\n"a" 0 1 0\n"b" 1 0 1\n"c" 0 1 0\n', "ab bc"),
        (",a,b,c\na\nb,3\nc,0,5\n", "ab bc"),
        ("a,b,c\n0,1,0\n1,0,1\n0,1,0\n", "ab bc"),
        (",0,1,2\n0,0,1,0\n1,1,0,1\n2,0,1,0\n", "01 12"),
        ('"","V1","V2","V3"\n"1",0,1,0\n"2",1,0,1\n"3",0,1,0\n', "01 12"),
        ("0 1\n0 2\n1 2\n", "01 02 12"),
        ("0 1 2\n0 2 1\n1 3 1\n2 3 1\n", "01 02 13 23"),
        ("0 1 2\n1 2 2\n2 0 1\n", "01 02 12"),
    ],
)
def test_counts_and_names_are_told_from_edges(tmp_path: Path, text: str, edges: str) -> None:
    assert list_edges(tmp_path / "a.txt", text) == set(edges.split())


def test_measured_latencies_are_an_undirected_graph(tmp_path: Path, decentral: Command) -> None:
    (tmp_path / "a.csv").write_text("ms,Oslo,Rome,Lima\nOslo,,30,80\nRome,31,,60\nLima,80,60,\n")
    done = decentral("topology", "show", "./a.csv", "--json")
    assert (done.json["edges"], done.json["names"]) == (3, {"0": "Oslo", "1": "Rome", "2": "Lima"})
    assert "each link goes both ways" in done.err


def test_parallel_links_count_once(tmp_path: Path) -> None:
    """Networks of providers list each cable."""
    graph = nx.MultiGraph([(0, 1, {"speed": 1}), (0, 1, {"speed": 10}), (1, 2, {"speed": 1})])
    (tmp_path / "a.gml").write_text("\n".join(nx.generate_gml(graph)).replace("multigraph 1", ""))
    (tmp_path / "a.json").write_text(json.dumps(nx.node_link_data(graph)))
    for suffix in ("graphml", "gexf", "edgelist"):
        getattr(nx, f"write_{suffix}")(graph, tmp_path / f"a.{suffix}")
    for topology in (graph, *map(str, tmp_path.iterdir())):
        with pytest.warns(Notice, match="2 edges, undirected.*not used: 1 repeated edge"):
            assert Graph(topology).topology.edges == ((0, 1), (1, 2))


def test_parallel_links_with_different_weights_are_a_warning(tmp_path: Path) -> None:
    (tmp_path / "a.dot").write_text("graph { 0 -- 1 [weight=0.25]; 1 -- 0 [weight=0.5] }")
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert Graph(str(tmp_path / "a.dot"), weights="given").matrix()[0, 1] == 0.25
    assert [warning.category for warning in caught] == [UserWarning]
    assert "1 with a different weight; the first is used" in str(caught[0].message)


@pytest.mark.parametrize(("name", "nodes"), [("karate", 34), ("davis", 32), ("florentine", 15), ("les_miserables", 77)])
def test_a_graph_of_one_size_needs_no_number_of_nodes(name: str, nodes: int, decentral: Command) -> None:
    assert decentral("topology", "walk", name, "--steps", "10", "--tokens", "1", "--json").json["nodes"] == nodes
    assert Graph(name).topology.nodes == nodes
