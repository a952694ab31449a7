"""The virtual time of an all-reduce, against closed forms and a plain loop over all messages."""

from collections import defaultdict
from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from decentral.topology.trees import timing
from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.planner import pack_trees
from decentral.topology.trees.timing import compute_sliced_sum_s, compute_sum_s
from tests.topology.trees.networks import build_network, draw_network


def compute_reference_s(packing: Packing, network: TreeNetwork, nbytes: int, slices: int) -> float:
    edges = network.edges.tolist()
    bits: dict[tuple[int, str, int, int], float] = defaultdict(float)  # by stage and resource
    latencies: dict[tuple[int, str, int, int], float] = defaultdict(float)
    for tree, child in np.argwhere(packing.parents >= 0).tolist():
        parent = int(packing.parents[tree, child])
        depth = int(packing.depths[tree, child])
        edge = edges.index(sorted((child, parent)))
        for hop, sender, receiver in ((-depth, child, parent), (depth - 1, parent, child)):
            for stage in range(packing.depth + hop, packing.depth + hop + slices):
                for key in ((stage, "link", edge, sender), (stage, "out", sender, 0), (stage, "in", receiver, 0)):
                    bits[key] += 8 * nbytes * packing.weights[tree] / slices
                    latencies[key] = max(latencies[key], network.latencies[edge])
    seconds: dict[int, float] = defaultdict(float)
    for key, count in bits.items():
        stage, kind, index, _ = key
        rate = network.rates[index] if kind == "link" else network.uplinks[index]
        seconds[stage] = max(seconds[stage], count / rate + latencies[key])
    return sum(seconds.values())


@pytest.mark.parametrize(("slices", "max_cells"), [(1, 2**21), (2, 1), (9, 50)])
def test_time_is_that_of_a_loop_over_all_messages(slices: int, max_cells: int, monkeypatch: pytest.MonkeyPatch) -> None:
    graph = nx.circular_ladder_graph(4)
    packing = pack_trees(build_network(graph))
    network = draw_network(graph, slices, 0.5, has_uplinks=True)
    network = replace(network, latencies=np.random.default_rng(0).uniform(0, 0.05, len(network.edges)))
    monkeypatch.setattr(timing, "MAX_CELLS", max_cells)
    expected = compute_reference_s(packing, network, 10**5, slices)
    assert compute_sliced_sum_s(packing, network, 10**5, slices) == pytest.approx(expected)


@pytest.mark.parametrize(("graph", "hops"), [(nx.complete_graph(5), 2), (nx.cycle_graph(5), 4)])
def test_stars_and_paths_are_optimal_for_equal_uplinks(graph: nx.Graph, hops: int) -> None:
    network = build_network(graph, np.inf, 8e6, 0.01)
    assert compute_sum_s(pack_trees(network), network, 10**6) == pytest.approx(2 * 4 / 5 + hops * 0.01)


def test_without_limits_only_latency_counts() -> None:
    network = build_network(nx.cycle_graph(5), np.inf, latencies=0.01)
    assert compute_sum_s(pack_trees(network), network, 10**9) == pytest.approx(0.04)
