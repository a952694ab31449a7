"""The graph as the network: when it is, what the baselines then are, and what a comparison says of it."""

import json
from pathlib import Path
from typing import Any

import networkx as nx
import pytest

import decentral
from decentral.config import Clock
from decentral.config.loading import validate_sections
from decentral.config.networks import LINK_KEYS, Network
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.store import _canonical, _digest
from decentral.experiment.comparison.search import list_options
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.preparation.simulator_setup import build_virtual_time
from decentral.experiment.preparation.unused_settings import warn_unused_settings
from decentral.experiment.report.network_figure import group_bandwidths
from decentral.experiment.report.network_texts import format_bandwidths, list_network_lines
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.script_comparison.comparing import Plan
from decentral.experiment.script_comparison.variants import Variant, choose_variants
from decentral.topology.builder import _list_matchings
from decentral.topology.network_graph import read_links
from tests.support.combinations import for_each, for_each_row
from tests.topology.graph_networks import build_backbone, build_barbell, shuffle_nodes

SMALL = {"nodes": 6, "rounds": 4, "data": "digits", "model": {"name": "mlp", "hidden": [32]}, "algorithm": "dsgd"}
SMALL |= {"diagnostics": [], "batch_size": 8}
MODEL_BITS = 2410 * 32
TRIANGLES = [[0, 1], [0, 2], [1, 2], [3, 4], [3, 5], [4, 5]]


def list_bridge(bridge: list[int], **clock: Any) -> dict[str, Any]:
    """Return two triangles whose bridge of 1 Mbit/s the clock lists."""
    links = {"gradient_s": 0.02, "rate_bit_s": 1e8, "links": [{"between": bridge, "rate_bit_s": "1mbit"}]}
    return SMALL | {
        "topology": {"name": "edges", "label": "barbell", "edges": [*TRIANGLES, bridge]},
        "clock": links | clock,
    }


def load(**settings: Any) -> Any:
    return decentral.load(SMALL | {"topology": build_barbell(), "clock": {}} | settings).experiment


@pytest.mark.filterwarnings("ignore:topology. edges has no effect")
def test_one_key_binds_the_all_reduce_to_the_bridge_and_a_file_without_it_keeps_its_network(tmp_path: Path) -> None:
    """On all pairs, the ring misses a bridge between nodes 1 and 4, and crosses one between 2 and 3."""

    def time_step(bridge: list[int], **clock: Any) -> float:
        out = tmp_path / f"{bridge[0]}-{len(clock)}"
        return (
            decentral.simulate(list_bridge(bridge, **clock), algorithm="allreduce", out=out).evaluations[-1].seconds / 4
        )

    assert [time_step([1, 4]), time_step([2, 3])] == pytest.approx([0.030, 0.146], abs=1e-3)
    routed_s = [time_step(bridge, network="graph") for bridge in ([1, 4], [2, 3])]
    assert routed_s[0] == pytest.approx(routed_s[1])
    assert MODEL_BITS / 1e6 < routed_s[0] < 0.02 + 1.05 * MODEL_BITS / 1e6


@for_each_row(
    ("clock", "is_graph", "bridge"),
    [
        ({"gradient_s": 1}, True, (1e6, 0.02)),
        ({"network": "all-pairs"}, False, (1e9, 0.001)),
        ({"rate_bit_s": 1e7}, False, (1e7, 0.001)),
        ({"rate_bit_s": 1e7, "network": "graph"}, True, (1e6, 0.02)),
        ({"latencies": "7ms", "network": "graph"}, True, (1e6, 0.007)),
        ({"links": [{"between": [4, 1], "rate_bit_s": 5}], "network": "graph"}, True, (5, 0.02)),
        ({"links": [{"between": [4, 1], "latency_s": 1}], "network": "graph"}, True, (1e6, 1)),
        ({"links": [{"between": [4, 1], "rate_bit_s": 5}]}, False, (5, 0.001)),
        ({"network": "complete", "latency_s": "3ms"}, True, (1e9, 0.003)),
    ],
)
def test_edges_with_bandwidths_are_the_network_unless_the_clock_has_its_own(
    clock: dict[str, Any], is_graph: bool, bridge: tuple[float, float]
) -> None:
    table = build_virtual_time(load(clock=clock).clock, 6).tabulate_links()
    assert (table.is_graph, table.rates[1][4], table.latencies[4][1]) == (is_graph, *bridge)


def test_a_files_capacities_and_an_attribute_that_the_user_names_reach_the_clock(tmp_path: Path) -> None:
    graph = nx.path_graph(6)
    nx.set_edge_attributes(graph, 2.5e9, "LinkSpeedRaw")
    nx.set_edge_attributes(graph, 40, "mine")
    nx.write_gml(graph, tmp_path / "backbone.gml")
    named = {"bandwidth": {"attribute": "mine", "unit": "mbit"}}
    with pytest.warns(Notice):
        given = load(topology={"name": graph, **named})
    experiments = [
        load(topology=tmp_path / "backbone.gml"),
        load(topology={"name": tmp_path / "backbone.gml", **named}),
        given,
    ]
    tables = [read_links(experiment.clock, 6) for experiment in experiments]
    assert [(table.rates[2][3], table.rates[2][4]) for table in tables] == [(2.5e9, 0), (4e7, 0), (4e7, 0)]


@for_each(
    spelling=[
        "two-sites",
        "10mbit",
        "graph",
        ["1mbit"] * 6,
        {"rates": "1mbit", "latencies": "2ms"},
        {"preset": "home-lines", "latencies": "40ms", "network": "graph"},
        {"rate_bit_s": "2mbit", "latency_s": "5ms", "node_rate_bit_s": "1gbit"},
        {"links": [{"between": [1, 4], "rate_bit_s": "1 Mbit/s", "latency_s": 0.5}], "network": "complete"},
    ]
)
def test_clock_and_emulation_read_the_same_spellings_alike(spelling: Any) -> None:
    experiment = load(clock=spelling, transport={"emulate": spelling})
    defaults = {key: getattr(Network(), key) for key in ("rate_bit_s", "latency_s")}
    clock = experiment.clock.model_copy(
        update={k: v for k, v in defaults.items() if k not in experiment.clock.model_fields_set}
    )
    assert build_virtual_time(clock, 6).tabulate_links().rates == read_links(experiment.transport.emulate, 6).rates
    assert read_links(clock, 6) == read_links(experiment.transport.emulate, 6)


@for_each(name=["one_peer_exponential", "directed_exponential", "epidemic"])
def test_the_network_of_a_directed_or_changing_graph_has_all_its_links(name: str) -> None:
    table = read_links(load(topology=name, clock="graph").clock, 6)
    assert table.list_edges() == [*decentral.Graph(name, nodes=6).topology.edges]


def test_the_clock_has_every_key_of_an_emulated_network() -> None:
    assert {*Network.model_fields} == {*LINK_KEYS, "network", "decimal"} <= {*Clock.model_fields}


@for_each_row(
    ("settings", "message"),
    [
        ({"clock": {"network": "graph", "links": [{"between": [2, 3]}]}}, "between 2 and 3, which the graph lacks"),
        ({"clock": {"rate_bit_s": "x"}}, "found 'x'; required"),
        ({"clock": {"network": "grap"}}, "found 'grap'; did you mean 'graph'"),
        ({"clock": {"rate_bit_s": "fast"}}, "found 'fast'; required: a bandwidth such as 100mbit"),
        ({"clock": {"network": "graph"}, "topology": "auto", "algorithm": "streaming"}, "auto without a `graph`"),
        ({"clock": "graph", "topology": {"name": "random_regular", "seed": "run"}}, "must have the same network"),
        (
            {"clock": "graph", "topology": {"name": "edges", "edges": [*TRIANGLES, [1, 4, {"rate": 1}]]}},
            "at 6 of 7 edges",
        ),
        ({"compare": [{"algorithm": "allreduce", "nodes": 3}]}, "on 3 of the 6 nodes of a graph"),
    ],
)
@pytest.mark.filterwarnings("ignore")
def test_a_network_that_cannot_be_is_refused(settings: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        decentral.speedup(SMALL | {"topology": build_barbell(), "clock": {}} | settings, simulated=True, out=tmp_path)


def test_a_script_must_name_the_graph_of_its_emulated_network(tmp_path: Path) -> None:
    nx.write_graphml(nx.path_graph(3), tmp_path / "net.graphml")
    assert read_links(validate_sections(transport={"emulate": "net.graphml"}).transport.emulate, 3, tmp_path).is_graph
    with pytest.raises(ConfigError, match="give its file"):
        read_links(validate_sections(transport={"emulate": "graph"}).transport.emulate, 4)
    assert (
        read_links(validate_sections(transport={"emulate": {"network": "path"}}).transport.emulate, 3).rates[0][2] == 0
    )


@for_each_row(
    ("settings", "notice"),
    [
        ({"clock": {"rate_bit_s": 1e7}}, "`clock.network: graph` makes that graph the network"),
        ({"clock": None}, "give `clock.gradient_s`"),
    ],
)
def test_bandwidths_that_set_no_times_get_a_notice(settings: dict[str, Any], notice: str) -> None:
    with pytest.warns(Notice, match=f"are ignored.*{notice}"):
        warn_unused_settings(load(**settings), simulated=True)


def list_baselines(experiment: Any, simulated: bool = True) -> list[str]:
    methods = resolve_methods(choose_baselines(experiment, simulated=simulated))
    return [method.label for method in methods if method.baseline]


def test_the_trees_are_default_baselines_only_where_the_graph_is_the_network() -> None:
    assert list_baselines(load()) == ["allreduce", "tree-allreduce bits=16", "tree-allreduce"]
    assert list_baselines(load(), simulated=False) == ["allreduce", "ddp"]
    assert list_baselines(load(clock="1mbit")) == ["allreduce", "ddp"]
    assert list_baselines(load(transport={"emulate": "graph"}), simulated=False)[-1] == "tree-allreduce"


def test_the_trees_take_the_place_of_a_listed_ddp_and_tuning_keeps_their_bits() -> None:
    listed = [{"name": "ddp", "every": 3}, {"name": "ddp", "compression": "low-rank"}]
    experiment = load(baselines=[{"algorithm": each} for each in listed])
    with pytest.warns(Notice, match="replaces the baseline ddp"):
        chosen = choose_baselines(experiment, simulated=True)
    assert list_baselines(chosen) == ["tree-allreduce bits=16 every=3", "ddp low-rank rank=1"]
    assert list_options(chosen.baselines[0].algorithm, "edges") == {"every": 3}


def compare(experiment: dict[str, Any], out: Path) -> tuple[Any, dict[str, Any], str]:
    """Return a simulated comparison, its JSON and its page."""
    decentral.speedup(experiment | {"target": 0.1, "evaluate_every": 1}, simulated=True, out=out).write_report()
    file = out / "comparison.json"
    return read_comparison(file), json.loads(file.read_text()), (out / "report.html").read_text()


def test_a_comparison_names_the_baselines_that_leave_the_graph_and_the_key(tmp_path: Path) -> None:
    comparison, document, page = compare(list_bridge([1, 4]), tmp_path)
    assert list_network_lines(comparison) == [
        "virtual links: all pairs, 1 to 100 Mbit/s, 1 ms one way",
        "allreduce sends between nodes that are not neighbors in the graph barbell; "
        "`clock.network: graph` routes all traffic over its edges.",
    ]
    assert [method["pairs"] for method in document["methods"]] == ["edges", "other pairs"]
    assert {"between": [1, 4], "rate_bit_s": 1e6, "latency_s": 0.001} in document["links"]["edges"]
    for text in ("<code>clock.network: graph</code>", "not neighbors in barbell", "1 Mbit/s (1)", "100 Mbit/s (6)"):
        assert text in page


def test_a_comparison_on_the_graph_says_so_and_gives_speedups_over_the_trees(tmp_path: Path) -> None:
    comparison, document, page = compare(list_bridge([1, 4], network="graph"), tmp_path)
    assert list_network_lines(comparison) == [
        "virtual links: only the 7 edges of barbell, 1 to 100 Mbit/s, 1 ms one way",
        "All methods ran on these edges; the traffic of allreduce is routed over them.",
    ]
    assert [method["pairs"] for method in document["methods"]] == ["edges", "routed", "edges", "edges"]
    gossip = comparison.methods[0]
    assert (gossip.over_ddp.over, gossip.speedup.over) == ("tree-allreduce bits=16", "tree-allreduce")
    assert "These edges were the only links." in page


def test_bandwidths_are_named_in_their_own_units_and_drawn_in_few_classes() -> None:
    assert [format_bandwidths(ends) for ends in ((2.5e5, 2.5e5), (6.22e8, 1e10))] == [
        "250 kbit/s",
        "622 Mbit/s to 10 Gbit/s",
    ]
    assert group_bandwidths([1, 1.1, 10, 100, 101, 1e3, 1e4, 1e5, 10]) == [
        [1, 1.1],
        [10],
        [100, 101],
        [1e3],
        [1e4],
        [1e5],
    ]


@pytest.mark.filterwarnings("ignore")
def test_a_run_resumes_to_the_same_times_and_refuses_changed_bandwidths(tmp_path: Path) -> None:
    """Streaming DiLoCo's fragments between all pairs queue on the bridge, whose state the checkpoint must have."""
    nx.write_gml(build_barbell(), tmp_path / "graph.gml")
    experiment = SMALL | {"topology": tmp_path / "graph.gml", "clock": {}, "algorithm": "streaming-diloco"}
    experiment |= {"rounds": 20, "checkpoint": {"every": 10}}
    whole = decentral.simulate(experiment, out=tmp_path / "whole").evaluations[-1]
    decentral.simulate(experiment, rounds=10, out=tmp_path / "halves")
    resumed = decentral.simulate(experiment, resume=tmp_path / "halves").evaluations[-1]
    assert (resumed.seconds, resumed.test_loss) == (whole.seconds, whole.test_loss)
    nx.write_gml(build_barbell(rate=2e6), tmp_path / "graph.gml")
    with pytest.raises(ConfigError, match="the graph's links have changed"):
        decentral.simulate(experiment, rounds=30, resume=tmp_path / "halves")


@pytest.mark.parametrize("network", [None, "all-pairs"])
@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
def test_a_run_from_before_the_key_network_resumes_on_either(network: str | None, tmp_path: Path) -> None:
    """Such a run had links between all pairs. It goes on over the graph's links, unless it asks for those."""
    experiment = SMALL | {"topology": build_barbell(), "algorithm": "ad-psgd", "checkpoint": {"every": 2}}
    run = decentral.simulate(experiment, clock={"network": "all-pairs"}, out=tmp_path / "run")
    for file in (tmp_path / "run").glob("checkpoints/*/manifest.json"):
        manifest = json.loads(file.read_text())["manifest"]
        del manifest["experiment"]["clock"]["network"]
        file.write_text(json.dumps({"manifest": manifest, "sha256": _digest(_canonical(manifest))}))
    resumed = decentral.simulate(experiment, clock={"network": network}, rounds=8, resume=tmp_path / "run")
    assert resumed.evaluations[-1].seconds > run.evaluations[-1].seconds
    assert resumed.settings["clock"]["network"] == network


def test_one_node_runs_beside_a_clock_with_unlimited_links(tmp_path: Path) -> None:
    """The clock has an infinite number, which `config.json` cannot hold."""
    baselines = [{"algorithm": "allreduce", "nodes": 1}]
    comparison, *_ = compare(SMALL | {"topology": "ring", "clock": {"rates": "inf"}, "baselines": baselines}, tmp_path)
    assert [method.pairs for method in comparison.methods] == ["edges", "none"]


@pytest.mark.filterwarnings("ignore:node 0 is a method's server")
def test_a_loss_stays_on_its_edge_when_the_server_changes_places() -> None:
    star = {"name": "edges", "edges": [[0, 3], [1, 3], [2, 3]]}
    clock = load(nodes=4, topology=star, clock={"network": "graph", "links": [{"between": [1, 3], "loss": 0.5}]}).clock
    time = build_virtual_time(clock, 4, has_server=True)
    assert [time.link(0, client).loss for client in (1, 2, 3)] == [0.5, 0, 0]


def test_matchings_of_a_graph_with_bandwidths_do_not_depend_on_its_numbers() -> None:
    def list_turns(graph: nx.Graph) -> list[list[float]]:
        return [sorted(graph.edges[edge]["rate"] for edge in edges) for edges in _list_matchings(graph)]

    for graph in (build_barbell(), build_backbone(19)):
        assert all(list_turns(shuffle_nodes(graph, seed)) == list_turns(graph) for seed in range(5))


def test_a_simulated_comparison_says_what_it_leaves_unused() -> None:
    rated = {"name": "ring", "bandwidth": "1mbit"}
    with pytest.warns(Notice, match="bandwidths of ring.* are ignored, since all methods share one network"):
        warn_unused_settings(load(topology="complete", compare=[{"topology": rated}]), simulated=True, compared=True)
    baselines = [{"algorithm": {"name": "ddp", "compression": "low-rank"}}]
    with pytest.warns(Notice, match="is skipped.*add `powersgd`"):
        warn_unused_settings(load(baselines=baselines), simulated=True, compared=True)


def test_trees_stand_for_ddp_in_the_comparison_of_a_script_on_a_graph() -> None:
    def list_defaults(network: str) -> list[Variant]:
        return choose_variants("DSGD(", Plan(["train.py"], network=network).graph)

    assert [variant.name for variant in list_defaults("10mbit")] == ["ddp"]
    trees = list_defaults("{network: {name: ring, bandwidth: 1mbit}}")
    assert [variant.name for variant in trees] == ["tree-allreduce bits=16", "tree-allreduce"]
    assert all("ring" in variant.variables["DECENTRAL_TOPOLOGY"] for variant in trees)


def test_the_method_of_a_script_is_known_by_its_options_in_any_order() -> None:
    for method in ("TreeAllReduce(bits=16, every=2) on 2 trees", "TreeAllReduce(every=2, bits=16) on 2 trees"):
        assert [variant.name for variant in choose_variants(method, "ring")] == ["tree-allreduce", "dsgd"]
