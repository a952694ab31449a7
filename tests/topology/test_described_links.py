"""What a file says of its links decides the network, or the file is refused with advice that works."""

import json
import re
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import networkx as nx
import pytest

from decentral import config
from decentral.config.loading import load_experiment, validate_sections
from decentral.config.networks import LinkTable
from decentral.topology import gallery
from decentral.topology.network_graph import read_links
from decentral.topology.trees.reading import read_routes
from tests.data.files import fault
from tests.support.combinations import for_each, for_each_row

RUN = "nodes: 3\nrounds: 1\ndata: digits\nmodel: linear\nalgorithm: dsgd\n"


@pytest.fixture(autouse=True)
def _no_notices() -> Iterator[None]:
    with warnings.catch_warnings(action="ignore"):
        yield


def read_network(file: Path, *options: str, keys: str = "topology: ./{}\nclock: {{}}") -> LinkTable:
    """Return the links of the clock of an experiment whose graph is this file."""
    (file.parent / "run.yaml").write_text(RUN + keys.format(file.name))
    return read_links(load_experiment(file.parent / "run.yaml", options).experiment.clock, 3, file.parent)


def list_values(table: LinkTable) -> list[float]:
    """Return the Mbit/s and then the ms of the links 0-1 and 1-2."""
    rates = [table.rates[0][1] / 1e6, table.rates[1][2] / 1e6]
    return [round(value, 6) for value in (*rates, table.latencies[0][1] * 1e3, table.latencies[1][2] * 1e3)]


def follow(advice: str) -> list[str]:
    """Return the settings that a message spells out, as options of `-s`."""
    return [f"{key}={value}" for key, value in re.findall(r"`([a-z_.]+): ([\w-]+)`", advice)]


def write_path(folder: Path, name: str, **attributes: tuple[Any, Any]) -> Path:
    """Write the path 0-1-2, whose two edges have these values."""
    graph = nx.Graph([(i, i + 1, {key: values[i] for key, values in attributes.items()}) for i in (0, 1)])
    if name.endswith(".gml"):
        nx.write_gml(graph, folder / name)
    else:
        rows = [["source", "target", *attributes], *([i, j, *data.values()] for i, j, data in graph.edges(data=True))]
        (folder / name).write_text("\n".join(",".join(map(str, row)) for row in rows))
    return folder / name


@for_each(name=["duplex.json", "duplex.dot", "duplex.gml", "duplex.graphml"])
def test_links_in_both_directions_are_an_undirected_graph(tmp_path: Path, name: str) -> None:
    """Spanning trees and `auto` must accept a file that the notice calls undirected."""
    arcs = [(0, 1, 80), (1, 0, 40), (1, 2, 5), (2, 1, 5)]
    graph = nx.DiGraph([(i, j, {"capacity": mbit}) for i, j, mbit in arcs])
    texts = {
        "duplex.json": json.dumps(nx.node_link_data(graph)),
        "duplex.dot": "digraph {" + "".join(f"{i} -> {j} [capacity={mbit}];" for i, j, mbit in arcs) + "}",
        "duplex.gml": "\n".join(nx.generate_gml(graph)),
        "duplex.graphml": "\n".join(nx.generate_graphml(graph)),
    }
    (tmp_path / name).write_text(texts[name])
    assert read_routes(config.Topology(name=name), 3, tmp_path).network.rates.tolist() == [4e7, 5e6]
    auto = validate_sections(topology={"name": "auto", "graph": name}).topology
    assert gallery.read_request(auto, 3, tmp_path).links.rates[1, [0, 2]].tolist() == [4e7, 5e6]
    matchings = validate_sections(topology={"name": name, "schedule": "matchings", "weights": "column-stochastic"})
    assert gallery.load(matchings.topology, 3, tmp_path).edges == ((0, 1), (1, 2))


def test_a_link_in_one_direction_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.dot").write_text("digraph { 0 -> 1 -> 0; 1 -> 2 -> 1; 2 -> 0 }")
    told = fault(read_routes, config.Topology(name="a.dot"), 3, tmp_path)
    assert "the edge 2-0 one way only; spanning trees use each edge in both directions: add the way back" in told


@for_each_row(
    ("attributes", "meant"),
    [
        ({"capacity": (3e8, 5e6)}, [300, 5, 0, 0]),
        ({"rate": (300, 5)}, [300, 5, 0, 0]),
        ({"capacity": (300, 5), "latency": (0.5, 70)}, [300, 5, 0.5, 70]),
        ({"capacity": (300, 5), "dist": (2e5, 4e5)}, [300, 5, 1, 2]),
        ({"capacity": (300, 5), "distance": (200, 400)}, [300, 5, 1, 2]),
        ({"capacity": (300, 5), "avg_rtt": (20, 40)}, [300, 5, 10, 20]),
        ({"linkThroughput": (300, 5)}, [300, 5, 0, 0]),
    ],
)
def test_a_unit_that_is_missing_or_impossible_is_asked_for(tmp_path: Path, attributes: Any, meant: Any) -> None:
    """Otherwise bits would be read as megabits and milliseconds as seconds, or defaults would replace a column."""
    for file in (write_path(tmp_path, name, **attributes) for name in ("a.gml", "a.csv")):
        unit, *_ = follow(fault(read_network, file))
        assert list_values(read_network(file, unit)) == meant


def test_the_advice_names_the_section_of_the_graph(tmp_path: Path) -> None:
    file = write_path(tmp_path, "a.gml", capacity=(3e8, 5e6))
    keys = "topology: path\nclock: {{network: {{name: ./{}}}}}"
    (unit,) = follow(fault(lambda: read_network(file, keys=keys)))
    assert list_values(read_network(file, unit, keys=keys)) == [300, 5, 0, 0]


def test_spanning_trees_do_not_drop_impossible_bandwidths(tmp_path: Path) -> None:
    write_path(tmp_path, "a.gml", capacity=(3e8, 5e6))
    assert "`topology.bandwidth.unit: bit`" in fault(read_routes, config.Topology(name="a.gml"), 3, tmp_path)


def test_stated_units_are_believed(tmp_path: Path) -> None:
    file = write_path(tmp_path, "a.csv", capacity=("2tbit", "8kbit"), latency_s=(2, 3))
    assert list_values(read_network(file)) == [2e6, 0.008, 2000, 3000]


@for_each_row(
    ("attributes", "meant"),
    [
        ({"bandwidth (Mbit/s)": (300, 5), "rtt (ms)": (20, 180)}, [300, 5, 10, 90]),
        ({"Mbit/s": (300, 5), "ping_ms": (20, 180), "jitter_ms": (1, 2), "loss rate": (0.1, 0)}, [300, 5, 10, 90]),
        ({"pre_installed_capacity": (300, 5), "pre_installed_capacity_cost": (1, 2)}, [300, 5, 0, 0]),
        ({"line": ("300Mbps", "5Mbps"), "km": (200, 400), "timeout_s": (9, 9)}, [300, 5, 1, 2]),
    ],
)
def test_columns_are_read_as_in_a_table_of_bandwidths(tmp_path: Path, attributes: Any, meant: Any) -> None:
    assert list_values(read_network(write_path(tmp_path, "a.csv", **attributes))) == meant


def test_one_of_several_columns_must_be_named(tmp_path: Path) -> None:
    file = write_path(tmp_path, "a.csv", capacity=(300, 5), min_rtt_ms=(2, 4), max_rtt_ms=(20, 40))
    told = fault(read_network, file)
    assert (
        "`min_rtt_ms` at the edge 0-1, and also `max_rtt_ms`; name one of them as `topology.latency.attribute`" in told
    )
    assert list_values(read_network(file, "topology.latency.attribute=max_rtt_ms")) == [300, 5, 10, 20]
    assert list_values(read_network(file, follow(told)[0])) == [300, 5, 0, 0]


def test_lengths_without_a_unit_do_not_make_a_graph_the_network(tmp_path: Path) -> None:
    assert not read_network(write_path(tmp_path, "a.csv", length=(3, 4))).is_graph


def test_distances_of_a_drawing_are_no_latencies(tmp_path: Path) -> None:
    """TopoHub computes `dist` from pixels too, which would give a city's network latencies of 90 ms."""
    for x, is_drawing in ((700.0, True), (7.0, False)):
        graph = nx.Graph([(0, 1, {"capacity": 300, "dist": 200}), (1, 2, {"capacity": 5, "dist": 400})], demands={})
        for node in graph:
            graph.nodes[node]["pos"] = [x * node, 5.0]
        (tmp_path / "a.json").write_text(json.dumps(nx.node_link_data(graph)))
        for data in graph.nodes.values():
            data["lon"], data["lat"] = data.pop("pos")
        nx.write_gml(graph, tmp_path / "a.gml")
        for file in (tmp_path / "a.json", tmp_path / "a.gml"):
            if is_drawing:
                assert list_values(read_network(file, *follow(fault(read_network, file)))) == [300, 5, 0, 0]
            else:
                assert list_values(read_network(file)) == [300, 5, 1, 2]


def test_a_stored_run_keeps_the_links_that_it_had(tmp_path: Path) -> None:
    write_path(tmp_path, "a.csv", capacity=(3e8, 5e6), rtt_ms=(20, 40), distance=(1, 2))
    clock = validate_sections(topology="a.csv", clock={}).clock.as_predating_checks()
    assert list_values(read_links(clock, 3, tmp_path)) == [3e8, 5e6, 0, 0]
