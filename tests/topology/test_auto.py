"""`topology: auto`: the groups for known networks, what holds for any, and the plan's file."""

from itertools import combinations
from math import inf, nan
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.topology import gallery
from decentral.topology.auto.drift import HELD_SHARE, estimate_drift_s
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.planner import Links, arrange_groups, find_groups
from tests.support.combinations import for_each_row
from tests.topology.probes import probe_sites


def load(nodes: int, folder: Path = Path(), given: nx.Graph | None = None, **options: Any) -> Plan:
    section = validate_sections(topology={"name": "auto", **options}).topology
    plan = gallery.load(section, nodes, folder).plan if given is None else None
    return plan or gallery.read_request(section, nodes, folder, given).plan()


def list_groups(plan: Plan) -> list[list[int]]:
    return [group.nodes for group in plan.groups]


@pytest.mark.parametrize(
    ("nodes", "options", "groups"),
    [
        (1, {}, [[0]]),
        (4, {}, [[0, 1, 2, 3]]),
        (4, {"rates": ["2mbit", "100mbit", "80mbit", "100mbit"]}, [[1, 2, 3], [0, 1]]),
        (4, {"preset": "two-sites"}, [[0, 1], [2, 3], [0, 1, 2, 3]]),
        (8, {"preset": "cloud-regions"}, [[*range(8)]]),
        (3, {"graph": "path"}, [[0, 1], [1, 2]]),
    ],
)
def test_groups_are_those_that_an_expert_would_choose(nodes: int, options: Any, groups: list[list[int]]) -> None:
    assert list_groups(load(nodes, **options)) == groups


def test_the_edges_of_a_graph_give_rates_and_limit_who_talks() -> None:
    graph = nx.complete_graph(4)
    nx.set_edge_attributes(graph, "1gbit", "rate")
    graph.add_edges_from([(4, 2, {"rate": 5e6, "latency": "20ms"}), (4, 3, {"rate": "1mbit"})])
    plan = load(5, given=graph)
    assert list_groups(plan) == [[0, 1, 2, 3], [2, 4]]
    assert plan.describe()[-2:] == ["  nodes 2, 4: 5 Mbit/s, 20 ms", "  nodes 3, 4: a spare link"]


def test_pairs_replace_groups_that_would_all_wait_for_the_same_slow_lines() -> None:
    graph = {"name": "edges", "edges": [[0, 1], [0, 2], [1, 2], [1, 3], [2, 3]]}
    plan = load(4, graph=graph, rates=["100mbit", "7mbit", "3mbit", "100mbit"])
    assert sorted(list_groups(plan)) == [[0, 1], [0, 2], [1, 3], [2, 3]]


def test_the_estimate_of_drift_is_the_time_of_a_pass_in_one_group() -> None:
    """Each line carries 2 (k - 1) / k models. On a path the middle one carries 2; the eigenvalues are 1/2 and 3/2."""
    costs = np.where(np.eye(3), inf, 3.0)
    assert estimate_drift_s([[0, 1, 2]], costs) == pytest.approx(4.0)
    pass_s = 6 * (1 + (2 * HELD_SHARE) ** 2 / 2)
    assert estimate_drift_s([[0, 1], [1, 2]], costs) == pytest.approx(pass_s * ((2**0.5 + (2 / 3) ** 0.5) / 2) ** 2)


def test_a_node_that_no_group_across_can_take_gets_a_pair_across() -> None:
    graph = nx.complete_graph(5)
    nx.set_edge_attributes(graph, 1e7, "rate")
    graph.add_edges_from([(0, 1), (0, 2), (3, 4)], rate=1e9)
    graph.remove_edge(1, 2)
    rates = nx.to_numpy_array(graph, range(5), weight="rate")
    assert find_groups(Links(rates, 0 * rates, "")) == [[0, 1], [0, 2], [3, 4], [0, 1, 3, 4], [2, 3]]


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.long_except(every=6)
def test_any_plan_connects_all_nodes_over_allowed_links(seed: int) -> None:
    random = np.random.default_rng(seed)
    nodes = int(random.integers(2, 50))
    graph = nx.gnp_random_graph(nodes, random.choice([0.05, 0.5, 0.9]), seed=seed)
    graph.add_edges_from(nx.random_labeled_tree(nodes, seed=seed).edges)
    rates = np.triu(random.lognormal(17, random.choice([0.3, 2]), (nodes, nodes)), 1)
    rates[np.triu(random.random((nodes, nodes)) < random.choice([0, 0.8]), 1)] = nan
    rates = np.where(nx.to_numpy_array(graph, range(nodes)) > 0, rates + rates.T, 0.0)
    plan = arrange_groups(Links(rates, np.zeros_like(rates), "drawn"))
    assert nx.is_connected(plan.build_graph())
    assert all(graph.has_edge(*pair) for members in list_groups(plan) for pair in combinations(members, 2))
    assert Plan.parse(plan.to_yaml()) == plan


def test_a_small_site_beside_a_large_one_keeps_few_connections() -> None:
    is_far = np.arange(90) < 3
    rates = np.where(is_far[:, None] == is_far, 1e9, 1e7)
    assert max(degree for _, degree in arrange_groups(Links(rates, 0 * rates, "")).build_graph().degree) <= 28


@pytest.mark.parametrize("nodes", [96, pytest.param(1000, marks=pytest.mark.long)])
def test_a_large_job_keeps_few_connections_and_finds_its_sites(nodes: int) -> None:
    plan = arrange_groups(probe_sites(nodes, 4))
    sites = [{node * 4 // nodes for node in members} for members in list_groups(plan)]
    assert max(degree for _, degree in plan.build_graph().degree) <= 28
    assert {len(each) for each in sites} == {1, 4}
    assert nx.diameter(plan.build_graph(), usebounds=True) <= 8


def test_a_file_keeps_the_plan_and_can_be_edited(tmp_path: Path) -> None:
    (file := tmp_path / "own.yaml").write_text("nodes: 3\ngroups:\n  - [0, 1]\n  - {nodes: [1, 2], bits: 2}\n")
    topology = gallery.load(validate_sections(topology="own.yaml").topology, 3, tmp_path)
    assert topology.edges == ((0, 1), (1, 2))
    assert topology.plan == Plan.read(file) == load(3, tmp_path, file="own.yaml")


@for_each_row(
    ("text", "message"),
    [
        ("nodes: 3\ngroups: [[0, 1]]", "no chain of groups from node 0 to node 2"),
        ("nodes: 2\ngroups: [[0, 2]]", "different nodes from 0 to 1"),
        ("nodes: 2\ngroups: [{nodes: [0, 1], bits: 3}]", "groups.0.bits"),
        ("nodes: 2\nrounds: 10", "required: a plan"),
        ("", "required: a plan"),
    ],
)
def test_a_wrong_plan_is_refused(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Plan.parse(text)


def test_links_that_leave_a_node_out_are_refused() -> None:
    rates = np.array([[inf, inf, 0], [inf, inf, 0], [0, 0, inf]])
    with pytest.raises(ConfigError, match="no links from node 0 to node 2"):
        arrange_groups(Links(rates, np.zeros_like(rates), "probes"))
