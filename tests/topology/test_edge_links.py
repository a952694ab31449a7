"""The bandwidths and latencies that edges carry reach the topology in bit/s and seconds, from every kind of graph."""

import json
import warnings
from pathlib import Path
from typing import Any

import networkx as nx
import pytest

import decentral
from decentral import config
from decentral.errors import ConfigError, Notice
from decentral.topology.edge_links import read_edge_links, require_edge_links
from decentral.topology.trees.reading import read_routes
from tests.support.combinations import for_each_row


def load(graph: Any, **options: Any) -> tuple[nx.Graph, str]:
    """Return the links of a graph's topology, and all notices."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", Notice)
        links = decentral.Graph(str(graph) if isinstance(graph, Path) else graph, **options).networkx
    return links, "\n".join(str(notice.message) for notice in caught)


def path_with(*edges: dict[str, Any], **of_graph: str) -> nx.Graph:
    return nx.Graph([(i, i + 1, data) for i, data in enumerate(edges)], **of_graph)


def write_zoo(folder: Path, *edges: str) -> Path:
    """Write three places on the equator, a degree apart, and edges; the file declares no multigraph."""
    nodes = [f'node [ id {i} label "{name}" Latitude 0.0 Longitude {i}.0 ]' for i, name in enumerate("ABC")]
    (folder / "zoo.gml").write_text("\n".join(["graph [", *nodes, *(f"edge [ {edge} ]" for edge in edges), "]"]))
    return folder / "zoo.gml"


@for_each_row(
    ("graph", "options", "expected", "notice"),
    [
        (path_with({"rate": 5, "latency": 2}), {}, {"rate": 5, "latency": 2}, ""),
        (path_with({"rate": "100mbit", "latency": "10ms"}), {}, {"rate": 1e8, "latency": 0.01}, ""),
        (path_with({"LinkSpeed": "2.5", "LinkSpeedUnits": "G"}), {}, {"rate": 2.5e9}, "in `LinkSpeedUnits`"),
        (path_with({"capacity": 40}), {}, {"rate": 4e7}, "bandwidth 40 Mbit/s, from `capacity` in Mbit/s"),
        (path_with({"capacity": 40}, capacity_unit="Gbps"), {}, {"rate": 4e10}, "`capacity` in Gbps"),
        (path_with({"delay": 4}, delay_unit="ms"), {}, {"latency": 0.004}, "`delay` in ms"),
        (path_with({"dist": 400}), {}, {"latency": 0.002}, "`dist` in km, at the speed of light in fiber"),
        (path_with({"dist": 400, "delay": "7 ms"}), {}, {"latency": 0.007}, "from `delay`"),
        (path_with({"Bandwidth (Gbit/s)": 2, "delay_us": 5}), {}, {"rate": 2e9, "latency": 5e-6}, "`delay_us` in us"),
        (path_with({"length": 3}), {}, {}, ""),
        (path_with({"bw": 3}), {"bandwidth": {"unit": "kbit"}}, {"rate": 3e3}, "`bw` in kbit"),
        (path_with({"c": 3, "rate": 1}), {"bandwidth": {"attribute": "c", "unit": "mbit"}}, {"rate": 3e6}, "`c` in"),
        (path_with({"c": "3gbit"}), {"bandwidth": "c"}, {"rate": 3e9}, "from `c`"),
        (path_with({"d": 200}), {"latency": {"attribute": "d", "unit": "km"}}, {"latency": 0.001}, "`d` in km"),
        (path_with({"rate": 1, "dist": 9}), {"bandwidth": "1mbit", "latency": 0}, {"rate": 1e6, "latency": 0}, ""),
        (nx.MultiGraph([(0, 1, {"rate": 1}), (1, 0, {"rate": 2})]), {}, {"rate": 3}, "parallel links added up"),
        (nx.DiGraph([(0, 1, {"rate": 1}), (1, 0, {"rate": 2})]), {}, {"rate": 1}, "each link goes both ways"),
        ([path_with({"rate": 1}), path_with({"rate": 2})], {}, {"rate": 1}, ""),
    ],
)
def test_names_and_units(graph: Any, options: dict[str, Any], expected: dict[str, float], notice: str) -> None:
    links, notices = load(graph, **options)
    assert links.edges[0, 1] == pytest.approx(expected)
    assert all(type(value) is float for value in links.edges[0, 1].values())
    assert notice in notices if notice else not notices


NODES = [{"id": 0}, {"id": 1}]


@for_each_row(
    ("name", "content"),
    [
        ("a.csv", "source,target,cap\n0,1,3\n0,1,4\n1,0,9\n"),
        ("a.edgelist", "0 1 {'cap': 3}\n0 1 {'cap': 4}\n"),
        ("a.dot", "graph { 0 -- 1 [cap=3, color=red]; 1 -- 0 [cap=4] }"),
        ("a.json", json.dumps({"directed": False, "nodes": NODES, "links": [{"source": 0, "target": 1, "cap": 7}]})),
        ("a.graphml", "\n".join(nx.generate_graphml(path_with({"cap": 7})))),
        ("a.gexf", "\n".join(nx.generate_gexf(path_with({"cap": 7})))),
        ("a.py", "import networkx as nx\ndef build(nodes=2):\n    return nx.Graph([(0, 1, {'cap': 7})])\n"),
    ],
)
def test_each_format_with_attributes(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    links, notices = load(tmp_path / name, bandwidth={"attribute": "cap", "unit": "mbit"})
    assert links.edges[0, 1] == {"rate": 7e6}
    assert "bandwidth 7 Mbit/s, from `cap` in mbit" in notices
    assert "not used" not in notices


def test_listed_edges_have_attributes() -> None:
    links, _ = load("edges", nodes=2, edges=[[0, 1, {"rate": "2mbit", "latency": 0.5}]])
    assert links.edges[0, 1] == {"rate": 2e6, "latency": 0.5}


def test_a_file_of_the_zoo(tmp_path: Path) -> None:
    speeds = ("source 0 target 1 LinkSpeedRaw 1000000.0", "source 1 target 0 LinkSpeedRaw 2000000.0")
    links, notices = load(write_zoo(tmp_path, *speeds, 'source 1 target 2 LinkSpeed "5" LinkSpeedUnits "M"'))
    rates, latencies = require_edge_links(links)
    assert (rates[1, 0], rates[1, 2]) == (3e6, 5e6)
    assert latencies[0, 1] == pytest.approx(111.2 / 200_000, rel=1e-3)
    assert "`LinkSpeedRaw` in bit/s" in notices
    assert "the nodes' `Latitude` and `Longitude`, at the speed of light in fiber" in notices
    assert "not used" not in notices


def test_missing_bandwidths_are_refused_only_when_they_are_needed(tmp_path: Path) -> None:
    path = write_zoo(tmp_path, "source 0 target 1 LinkSpeedRaw 1000000.0", "source 1 target 2")
    links, notices = load(path)
    assert "none at 1 of 2 edges" in notices
    with pytest.raises(ConfigError, match=r"1 of 2 edges: 1-2 \(B to C\);.*`topology.bandwidth.default`"):
        read_edge_links(links)
    with pytest.warns(Notice, match="not used"):  # trees then take all links as equal
        read_routes(config.Topology(name=str(path)), 3, tmp_path)
    links, _ = load(path, bandwidth={"default": "3mbit"})
    assert nx.get_edge_attributes(links, "rate") == {(0, 1): 1e6, (1, 2): 3e6}


@for_each_row(
    ("data", "message"),
    [
        ({"bandwidth": 10}, "without a known unit; name it, such as `topology.bandwidth.unit: mbit`"),
        ({"rate": "fast"}, "found 'fast' as `rate` at the edge 0-1"),
        ({"rate": "5MBps"}, "may mean bits or bytes"),
        ({"capacity": 0}, "found '0' as `capacity`"),
        ({"rate": 1, "latency": -1}, "found '-1' as `latency`"),
        ({"latency": 1}, "found no bandwidth at 1 of 1 edges"),
    ],
)
def test_invalid_values_load_and_are_refused_later(data: dict[str, Any], message: str) -> None:
    links, _ = load(path_with(data))
    with pytest.raises(ConfigError, match=message):
        require_edge_links(links)


@for_each_row(
    ("value", "message"),
    [
        ("cpa", "no edge has the attribute 'cpa'.*cap"),
        ("cap", "without a known unit"),
        ({"attribute": "cap", "unit": "ms"}, "found the unit 'ms'; required: bit, kbit"),
        ({"defualt": "1mbit"}, "default"),
        ({"default": "1ms"}, "found '1ms'; required: a bandwidth"),
        ([1], "required: one value for all edges"),
    ],
)
def test_invalid_keys_are_refused_at_once(value: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=f"topology.bandwidth.*{message}"):
        load(path_with({"cap": 1}), bandwidth=value)


def test_a_build_function_keeps_its_option_of_that_name(tmp_path: Path) -> None:
    body = "return nx.Graph([(0, 1, {'latency': sum(latency)})])"
    (tmp_path / "own.py").write_text(f"import networkx as nx\ndef build(nodes, *, latency):\n    {body}\n")
    links, _ = load(tmp_path / "own.py", nodes=2, latency=[1, 2])
    assert links.edges[0, 1] == {"latency": 3}


def test_a_column_that_is_refused_is_not_called_unused(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("source,target,bandwidth\n0,1,1000000\n1,2,1000000\n")
    links, notices = load(tmp_path / "a.csv")
    assert "bandwidth" not in notices
    with pytest.raises(ConfigError, match="as `bandwidth` at the edge 0-1, without a known unit"):
        require_edge_links(links)
