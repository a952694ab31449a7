"""A graph of groups as a graph of nodes: kron(W, D) + kron(I, I - D), and edges between members of one place."""

import networkx as nx
import numpy as np
import pytest

from decentral.config.loading import validate_sections
from decentral.topology.builder import build_topology
from decentral.topology.groups import expand_groups
from decentral.topology.raw_topology import RawTopology


@pytest.mark.parametrize("schedule", ["static", "matchings"])
@pytest.mark.parametrize(("size", "linked"), [(1, 1), (3, 1), (3, 2), (3, 3)])
@pytest.mark.parametrize("graph", [nx.cycle_graph(5), nx.star_graph(4), nx.empty_graph(1)], ids=["ring", "star", "one"])
@pytest.mark.diagonal
def test_members_of_linked_places_mix_as_their_groups_do(
    graph: nx.Graph, size: int, linked: int, schedule: str
) -> None:
    section = validate_sections(topology={"name": "test", "schedule": schedule}).topology
    groups = build_topology(RawTopology([graph], "test"), section, len(graph))
    nodes = expand_groups(groups, size, linked)
    places = np.diag([1.0] * linked + [0.0] * (size - linked))
    assert nodes.schedule.period == groups.schedule.period
    for turn in range(groups.schedule.period):
        expected = np.kron(groups.schedule.matrix(turn).to_dense(), places) + np.kron(
            np.eye(groups.nodes), np.eye(size) - places
        )
        np.testing.assert_array_equal(nodes.schedule.matrix(turn).to_dense(), expected)
        assert nodes.schedule.matrix(turn).kind == "symmetric"
        for node in range(nodes.nodes):
            group, place = divmod(node, size)
            there = groups.row(group, turn).sources if place < linked else ()
            assert nodes.row(node, turn).sources == tuple(other * size + place for other in there)
    for node in range(nodes.nodes):
        group, place = divmod(node, size)
        there = groups.neighbors(group) if place < linked else ()
        assert nodes.neighbors(node) == tuple(other * size + place for other in there)
