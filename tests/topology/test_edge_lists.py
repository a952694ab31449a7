"""Whether an edge list is directed, who says so, and what the user is told."""

import json
import warnings
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral.config.loading import validate_sections
from decentral.errors import ConfigError, Notice
from decentral.topology import gallery
from decentral.topology.files.graph_files import read_file
from decentral.topology.topology import Topology
from tests.support.combinations import for_each_row

RING = "0 1\n1 2\n2 0\n"
OPTION = "; use `directed: true` if only the first node of an edge sends to the second"


@pytest.fixture(autouse=True)
def _every_warning() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield


def load(path: Path, **options: Any) -> Topology:
    return gallery.load(validate_sections(topology={"name": path.name, **options}).topology, 3, path.parent)


def written(folder: Path, name: str, content: str) -> Path:
    (folder / name).write_text(content)
    return folder / name


def table(text: str) -> str:
    return text.replace(" ", ",")


def links(text: str) -> str:
    edges = [line.split() for line in text.splitlines()]
    document = {"nodes": [{"id": i} for i in range(3)], "links": [{"source": i, "target": j} for i, j in edges]}
    return json.dumps(document)


FORMATS = [("a.edgelist", str), ("a.txt", str), ("a.csv", table), ("a.json", links)]


@for_each_row(("name", "write"), FORMATS)
def test_the_user_says_whether_a_list_is_directed(tmp_path: Path, name: str, write: Any) -> None:
    path = written(tmp_path, name, write(RING))
    with pytest.warns(Notice, match=f"^{name}: 3 edges, undirected{OPTION}$"):
        assert load(path).row(0).sources == (1, 2)
    assert load(path, directed=False).row(0).sources == (1, 2)
    with pytest.warns(Notice, match=f"^{name}: 3 edges, directed: the first node of an edge sends to the second$"):
        row = load(path, directed=True, weights="column-stochastic").row(0)
    assert (row.sources, row.to) == ((2,), (1,))


@for_each_row(("name", "write"), FORMATS)
def test_a_list_with_some_edges_both_ways_looks_directed(tmp_path: Path, name: str, write: Any) -> None:
    path = written(tmp_path, name, write("0 1\n1 0\n1 2\n2 0\n"))
    with pytest.raises(ConfigError, match="found 1 edges in both directions and 2 in one; use `directed: true`"):
        load(path)
    assert load(path, directed=False).edges == ((0, 1), (0, 2), (1, 2))


def test_a_list_with_all_edges_both_ways_leaves_nothing_to_say(tmp_path: Path) -> None:
    assert load(written(tmp_path, "a.txt", "0 1\n1 0\n1 2\n2 1\n")).edges == ((0, 1), (1, 2))


def test_two_directions_with_weights_of_their_own(tmp_path: Path) -> None:
    path = written(tmp_path, "a.txt", "0 1 0.5\n1 0 0.25\n1 2 0.5\n2 1 0.5\n")
    with pytest.raises(ConfigError, match="line 2 gives the edge 1-0 again with other data; directed: true reads them"):
        load(path)
    with pytest.warns(Notice):
        assert load(path, directed=True, weights="given").row(0).weights == {0: 0.5, 1: 0.25}


def test_the_column_type_says_it(tmp_path: Path) -> None:
    rows = "Source,Target,Type,Id,Label\n0,1,{0},0,a\n1,2,{0},1,b\n2,0,{1},2,c\n"
    with pytest.warns(Notice, match=r"^a\.csv: 3 edges, undirected; not used: column Label$"):
        load(written(tmp_path, "a.csv", rows.format("Undirected", "Undirected")))
    path = written(tmp_path, "b.csv", rows.format("Directed", "Directed").replace("Label", "Key"))
    assert load(path, weights="column-stochastic").row(0).sources == (2,)
    with pytest.raises(ConfigError, match="it specifies that it is directed, found directed: false"):
        load(path, directed=False)
    with pytest.raises(ConfigError, match="its column `type` has both"):
        load(written(tmp_path, "c.csv", rows.format("Directed", "Undirected")))


def test_formats_that_say_it_themselves_take_no_option(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", nx.to_numpy_array(nx.cycle_graph(3)))
    nx.write_gml(nx.cycle_graph(3), tmp_path / "a.gml")
    for name in ("a.npy", "a.gml"):
        load(tmp_path / name)
        with pytest.raises(ConfigError, match=f"unknown key; {name} specifies whether it is directed"):
            load(tmp_path / name, directed=True)
    path = written(tmp_path, "a.json", json.dumps(nx.node_link_data(nx.cycle_graph(3))))
    with pytest.raises(ConfigError, match="it specifies that it is undirected, found directed: true"):
        load(path, directed=True)
    with pytest.raises(ConfigError, match="its `directed` is 'no', neither true nor false"):
        load(written(tmp_path, "b.json", '{"directed": "no", "nodes": [], "links": []}'))
    with pytest.raises(ConfigError, match="did you mean 'directed'"):
        load(written(tmp_path, "a.txt", RING), direcetd=True)


def test_an_array_that_is_not_symmetric_is_directed(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", np.roll(np.eye(3), 1, axis=1))
    with pytest.warns(Notice, match="3 edges, directed, since entries .* differ by up to 1: row i lists the nodes"):
        assert load(tmp_path / "a.npy", weights="uniform").row(0).to == (1,)


GRAPHML = '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">{}</graphml>'
ONE = (
    '<graph edgedefault="undirected"><node id="0"/><node id="1"/><node id="2"/>'
    '<edge source="0" target="1"/><edge source="1" target="2"/></graph>'
)
GML = """graph [ node [ id 0 label "Oslo" ] node [ id 1 label "Rome" ] node [ id 2 label "Lima" ]
edge [ source 0 target 1 value 3 ] edge [ source 1 target 2 value 1 ] ]"""


@for_each_row(
    ("name", "content", "unused"),
    [
        ("a.txt", "0 1\n1 0\n1 2\n2 1\n0 1\n2 2\n", "1 repeated edge, 1 self-loop"),
        ("a.txt", "0 1 {'color': 'red'}\n1 0 {'color': 'red'}\n1 2\n2 1\n", "attribute color of the edges"),
        ("a.csv", "source,target,hops,,km2\n0,1,5\n1,0,6\n1,2,7\n2,1,8\n", "columns hops, km2"),
        ("a.gml", GML, "attribute value of the edges"),
        ("a.graphml", GRAPHML.format(ONE + ONE), "1 further graph"),
        (
            "a.json",
            '{"nodes": [{"id": 0, "team": 1}, {"id": 1}, {"id": 2}], "directed": false, "by": "me", "links": [], '
            '"edges": [{"source": 0, "target": 1, "value": 2}, {"source": 1, "target": 2}]}',
            "attribute team of the nodes, attribute value of the edges, keys by, links",
        ),
    ],
)
def test_one_line_says_what_is_not_used(tmp_path: Path, name: str, content: str, unused: str) -> None:
    with pytest.warns(Notice, match=f"^{name}: 2 edges, undirected; not used: {unused}$") as caught:
        assert load(written(tmp_path, name, content)).edges == ((0, 1), (1, 2))
    assert len(caught) == 1


def list_named_edges(path: Path) -> set[frozenset[str]]:
    graph = read_file(path).graph
    return {frozenset(graph.nodes[node]["name"] for node in edge) for edge in graph.edges}


def test_the_separator_is_the_one_that_leaves_names_whole(tmp_path: Path) -> None:
    """Split at its commas, `a,1 a,2` would make a weighted tree of five nodes out of a cycle of four."""
    cycle = nx.cycle_graph(["a,1", "a,2", "b,1", "b,2"])
    for write in (partial(nx.write_edgelist, data=False), nx.write_weighted_edgelist):
        write(cycle, tmp_path / "a.txt")
        assert list_named_edges(tmp_path / "a.txt") == set(map(frozenset, cycle.edges))
    star = written(tmp_path, "a.csv", "host 0,host 1\nhost 0,host 2\n")
    assert list_named_edges(star) == {frozenset({"host 0", f"host {i}"}) for i in (1, 2)}
    with pytest.raises(
        ConfigError, match="its first edge may join 'c a' and 'x', or 'c' and 'a,x'; add a header, or save"
    ):
        read_file(written(tmp_path, "b.txt", "c a,x\nc a,y\nc b,x\n"))


@for_each_row(("text",), [("source target\nsource a\na target\n",), ("a source\nsource target\na target\n",)])
def test_an_edge_between_source_and_target_is_not_dropped(tmp_path: Path, text: str) -> None:
    """It looks like a header, and the edges above it like titles."""
    with pytest.raises(ConfigError, match=r"may be a header or an edge.*the header `from to`"):
        read_file(written(tmp_path, "a.txt", text))
    for clear in (f"from to\n{text}", text.replace("\n", " 0.5\n")):
        assert len(list_named_edges(written(tmp_path, "a.txt", clear))) == 3


def test_a_saved_adjacency_list_shows_that_it_is_directed(tmp_path: Path) -> None:
    """NetworkX lists no undirected edge in the later of its nodes' lines."""
    path = tmp_path / "a.adjlist"
    nx.write_adjlist(nx.cycle_graph(3, nx.DiGraph), path)
    with pytest.warns(Notice, match="3 edges, directed, as NetworkX has saved it.*`directed: false`"):
        assert load(path, weights="uniform").row(0).to == (1,)
    nx.write_adjlist(nx.gn_graph(3, seed=0), path)
    with pytest.raises(ConfigError, match=r"not every node reaches every other; use `directed: false`"):
        load(path)
    assert len(load(path, directed=False).edges) == 2
