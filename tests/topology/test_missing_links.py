"""A bandwidth or latency that a file lacks or leaves ambiguous is refused, until a key says what is meant."""

from math import inf
from pathlib import Path
from typing import Any

import networkx as nx
import pytest

from decentral.config import Experiment
from decentral.config.loading import load_experiment, validate_sections
from decentral.config.networks import LinkTable
from decentral.topology.gallery import read_request
from decentral.topology.network_graph import read_links
from tests.data.files import fault
from tests.support.combinations import for_each, for_each_row

PAIRS = "from,to,Mbit/s\n0,1,5\n1,2,6"
MATRIX = "Mbit/s,a,b,c\na,,5,\nb,,,6\nc,,,"


def read(folder: Path, text: str, key: str = "rates", **keys: Any) -> LinkTable:
    (folder / "links.csv").write_text(text)
    experiment = validate_sections(transport={"emulate": {key: "links.csv", **keys}})
    return read_links(experiment.transport.emulate, 3, folder)


@for_each(text=[PAIRS, f"{PAIRS}\n0,2,n/a", MATRIX])
def test_a_link_without_a_bandwidth_is_refused(tmp_path: Path, text: str) -> None:
    """It would have no limit, so that the methods which use it would seem fast."""
    assert "no bandwidth between the nodes 0 and 2; add it, or set `rate_bit_s`" in fault(read, tmp_path, text)
    assert read(tmp_path, text, rate_bit_s="unlimited").rates[0] == [inf, 5e6, inf]
    assert read(tmp_path, text, rate_bit_s="1mbit").rates[0] == [inf, 5e6, 1e6]
    assert read(tmp_path, text, links=[{"between": [2, 0], "rate_bit_s": "2mbit"}]).rates[0] == [inf, 5e6, 2e6]
    assert read(tmp_path, text, network="path").rates[0] == [inf, 5e6, 0]
    assert "between the nodes 0 and 2" in fault(read, tmp_path, text, network="ring")


def test_the_key_can_be_added_to_a_plain_file_name_on_the_command_line(tmp_path: Path) -> None:
    (tmp_path / "links.csv").write_text(PAIRS)
    file = tmp_path / "run.yaml"
    file.write_text("nodes: 3\nrounds: 1\ndata: digits\nmodel: linear\nalgorithm: allreduce\nclock: links.csv")
    clock = load_experiment(file, ["clock.rate_bit_s=1mbit"]).experiment.clock
    assert read_links(clock, 3, tmp_path).rates[0] == [inf, 5e6, 1e6]


def test_a_host_without_a_bandwidth_is_refused(tmp_path: Path) -> None:
    hosts = "host,Mbit/s\na,1\nb,n/a\nc,3"
    assert "no bandwidth for node 1; add it, or set `node_rate_bit_s`" in fault(read, tmp_path, hosts)
    assert read(tmp_path, hosts, node_rate_bit_s="2mbit").rates[1] == [inf, 2e6, inf]
    assert read(tmp_path, hosts.replace("n/a", "inf")).rates[1] == [inf, inf, inf]


def test_a_link_without_a_latency_is_refused(tmp_path: Path) -> None:
    text = PAIRS.replace("Mbit/s", "ms")
    assert "between the nodes 0 and 2; add it, or set `latency_s`" in fault(read, tmp_path, text, "latencies")
    assert read(tmp_path, text, "latencies", latency_s=0).latencies[0] == [0, 0.005, 0]


def test_a_plan_needs_the_bandwidths_of_the_pairs_that_may_talk(tmp_path: Path) -> None:
    def read_rates(**options: Any) -> list[float]:
        section = validate_sections(topology={"name": "auto", "rates": "links.csv", **options}).topology
        return read_request(section, 3, tmp_path).links.rates[0, 1:].tolist()

    (tmp_path / "links.csv").write_text(PAIRS)
    assert "set `rate_bit_s` beside `rates`" in fault(read_rates)
    assert read_rates(rate_bit_s="1mbit") == [5e6, 1e6]
    assert read_rates(graph="path")[0] == 5e6


@for_each_row(
    ("text", "cell"),
    [('host,Mbit/s\na,"1,250"\nb,2\nc,3', "1,250"), ("host;Mbit/s\na;1.250\nb;2.500\nc;3.750", "1.250")],
)
def test_a_number_that_can_be_read_in_two_ways_needs_decimal(tmp_path: Path, text: str, cell: str) -> None:
    error = fault(read, tmp_path, text)
    assert f"found {cell!r} in line 2" in error
    assert "set `decimal: point` or `decimal: comma` beside `rates`" in error
    for decimal, sign in (("point", "."), ("comma", ",")):
        assert read(tmp_path, text, decimal=decimal).rates[0][0] == (1.25e6 if sign in cell else 1250e6)


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
def test_a_graph_whose_edge_lacks_a_bandwidth_is_refused(tmp_path: Path) -> None:
    """Without its bandwidths, the run would have links without a limit."""

    def read_rates(experiment: Experiment) -> list[float]:
        return read_links(experiment.transport.emulate, 3, tmp_path).rates[1]

    nx.write_graphml(nx.Graph([(0, 1, {"rate": 5e6}), (1, 2)]), tmp_path / "net.graphml")
    text = fault(read_rates, validate_sections(topology="net.graphml", transport={"emulate": {}}))
    assert "found no bandwidth at 1 of 2 edges" in text
    assert "`topology.bandwidth.default`" in text
    assert "`transport.emulate.network: all-pairs`" in text
    completed = {"name": "net.graphml", "bandwidth": {"default": "1mbit"}}
    assert read_rates(validate_sections(topology=completed, transport={"emulate": {}})) == [5e6, inf, 1e6]
    ignoring = {"emulate": {"network": "all-pairs"}}
    assert read_rates(validate_sections(topology="net.graphml", transport=ignoring)) == [inf] * 3


def test_a_listed_link_keeps_the_values_that_it_does_not_give() -> None:
    """A link that is only given a latency or a loss keeps its limit."""
    links = [{"between": [0, 1], "latency_s": "50ms"}, {"between": [0, 2], "loss": 0.1}]
    clock = validate_sections(clock={"rate_bit_s": "10mbit", "latency_s": "2ms", "links": links}).clock
    table = read_links(clock, 3)
    assert (table.rates[0][1:], table.latencies[0][1:]) == ([1e7, 1e7], [0.05, 0.002])
