"""Which links replace those of missing nodes, and what they do for a run."""

from itertools import combinations
from pathlib import Path
from random import Random
from typing import Any

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.cluster import Cluster, Scenario
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.simulator.network import Network
from decentral.runtime.survival.protocol.bridges import compute_bridge_weights
from decentral.topology.topology import Topology

LINK = SimulatedLink(0.01)


def heal(graph: nx.Graph, dead: set[int], blocked: set[int]) -> tuple[Topology, Cluster]:
    """Let some nodes die at once, and the others take steps; two `blocked` nodes cannot reach each other."""

    class Firewall(Network):
        def reachable_s(self, one: int, other: int, at_s: float) -> float:
            return np.inf if {one, other} == blocked else at_s

    topology, time = Topology.static("drawn", graph, "metropolis"), VirtualTime([1.0] * len(graph), lambda *_: LINK)
    neighbors, weights = [[*graph[node]] for node in sorted(graph)], compute_bridge_weights(topology)
    scenario = Scenario(neighbors, Transport(patience_s=20), Firewall, bridge_weights=weights)
    cluster = Cluster(scenario, time, lambda _: None, lambda _: None)
    for node in dead:
        cluster.crash(node, 0.0)
    for round in range(12):
        cluster.queue.schedule(round + 1.0, Phase.POLL, 0, print)
        while (event := cluster.pop_event()) is not None and event.action is not print:
            event.action(event.at_s)
        for node in sorted(graph.nodes - dead):
            for other in [*cluster.memberships[node].edges]:
                cluster.notice(node, other)
            cluster.admit(node, round, np.inf)
        for node in sorted(graph.nodes - dead):
            cluster.repair(node, lambda _: cluster.queue.now_s)
    return topology, cluster


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.long] * (seed > 11)) for seed in range(8, 68)])
def test_the_living_are_connected_by_a_doubly_stochastic_matrix(seed: int) -> None:
    graph, dead, matrix = (
        nx.random_labeled_tree(9, seed=seed),
        {*Random(seed).sample(range(9), 1 + seed % 3)},
        np.eye(9),
    )
    topology, cluster = heal(graph, dead, set())
    for node in graph.nodes - dead:
        row = topology.row(node).without(dead).with_links(cluster.bridges[node])
        matrix[node, [*row.weights]] = [*row.weights.values()]
        assert row.weights[node] >= topology.row(node).weights[node] - 1e-12
    np.testing.assert_allclose(matrix, matrix.T)
    np.testing.assert_allclose(matrix.sum(1), 1)
    assert nx.is_connected(nx.from_numpy_array(matrix).subgraph(graph.nodes - dead))


@pytest.mark.parametrize("pair", [*combinations(range(1, 5), 2)])
def test_leaves_that_cannot_reach_each_other_take_the_next(pair: tuple[int, int]) -> None:
    _, cluster = heal(nx.star_graph(4), {0}, {*pair})
    assert nx.is_connected(nx.Graph({node: [*cluster.bridges[node]] for node in range(1, 5)}))
    assert pair[1] not in cluster.bridges[pair[0]]


def simulate(out: Path, **settings: Any) -> Any:
    file = out.with_suffix(".yaml")
    file.write_text(
        "{nodes: 4, rounds: 150, evaluate_every: 150, data: digits, model: linear, optimizer: {lr: 0.1},"
        " topology: ring, algorithm: dsgd, diagnostics: [], partition: {name: shards, per_node: 2}}"
    )
    return decentral.simulate(file, out=out, **settings).evaluations[-1]


@pytest.mark.long
def test_the_worst_node_of_a_ring_that_heals_is_better(tmp_path: Path) -> None:
    clock = {"gradient_s": 0.01, "crashes": [{"node": node, "from_s": 0.1} for node in (1, 3)]}
    apart, healed = (
        simulate(tmp_path / str(heal), clock=clock, transport={"survive": True, "heal": heal}) for heal in (False, True)
    )
    assert min(filter(None, healed.node_accuracy)) > min(filter(None, apart.node_accuracy)) + 0.1


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"algorithm": "mcgd"}, "heal needs a method that accepts new neighbors, but mcgd uses only the links"),
        ({"topology.schedule": "matchings"}, "transport.heal needs a fixed, undirected graph"),
        ({"transport.partition": "stop"}, "`heal` conflicts with partition: stop"),
    ],
)
def test_what_cannot_heal_is_refused(settings: dict[str, Any], line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=line):
        simulate(tmp_path / "run", **{"transport.survive": True, "transport.heal": True, **settings})
