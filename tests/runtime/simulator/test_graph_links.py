"""Where the graph is the network, each hop of a message or a collective is charged on its edge."""

from itertools import combinations
from math import inf

import networkx as nx
import pytest

from decentral.runtime.simulator.graph_links import GraphLinks, compute_multicast_s, time_tree_sum
from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.timing import compute_busiest_s, compute_sum_s
from tests.support.combinations import for_each
from tests.topology.graph_networks import build_backbone, build_barbell, shuffle_nodes, to_network


def build_path(*links: tuple[float, float], uplink: float = inf) -> GraphLinks:
    """Return a path of edges, given their bytes per second and latencies."""
    edges = [(i, i + 1, {"rate": 8 * bytes_s, "latency": latency}) for i, (bytes_s, latency) in enumerate(links)]
    return GraphLinks(to_network(nx.Graph(edges), 8 * uplink))


def test_a_routed_message_pays_all_latencies_and_its_slowest_edge() -> None:
    links = build_path((1000, 1), (100, 2), (500, 4))
    assert links.carry(0, 3, 1000, 0.0) == (10, 17)
    assert links.carry(3, 0, 1000, 0.0) == (10, 17), "the directions are independent"


def test_messages_of_different_pairs_queue_on_the_edge_that_they_share() -> None:
    links = build_path((1000, 0), (100, 0), (1000, 0))
    assert [links.carry(*pair, 1000, 0.0)[1] for pair in ((0, 3), (1, 2), (0, 2))] == [10, 20, 30]
    assert links.carry(2, 3, 1000, 0.0)[1] == 1, "a fast edge behind a slow one is not blocked meanwhile"


def test_a_relay_forwards_over_its_own_uplink() -> None:
    links = build_path((1e9, 0), (1e9, 0), uplink=100)
    assert [links.carry(*pair, 1000, 0.0)[1] for pair in ((0, 2), (1, 0))] == pytest.approx([10, 20])


@for_each(seed=range(4), nbytes=[1e3, 1e7])
def test_an_all_reduce_is_no_faster_than_any_cut_or_any_distance_allows(seed: int, nbytes: float) -> None:
    graph = build_backbone(7, seed)
    seconds = GraphLinks(to_network(graph)).plan_all_reduce(range(7), nbytes).seconds
    sides = (side for size in range(1, 4) for side in combinations(graph, size))
    cut_s = 8 * nbytes / min(nx.cut_size(graph, side, weight="rate") for side in sides)
    distance_s = nx.diameter(graph, weight="latency")
    assert max(cut_s, distance_s) <= seconds <= 3 * (cut_s + distance_s)


def test_an_all_reduce_over_a_bridge_sends_the_vector_once_each_way() -> None:
    planned = GraphLinks(to_network(build_barbell(8e3, 0.0))).plan_all_reduce(range(6), 1e5)
    assert (planned.loads[1, 4], planned.loads[4, 1]) == pytest.approx((1e5, 1e5))
    assert planned.seconds == pytest.approx(100, rel=0.03)


@for_each(seed=range(3), nbytes=[1e3, 1e6])
def test_stages_without_barriers_lie_between_the_busiest_edge_and_stages_with_barriers(
    seed: int, nbytes: float
) -> None:
    network = to_network(build_backbone(9, seed))
    links = TreeNetwork.of_matrices(network.graph, network.rates, network.latencies)
    for packing in network.list_packings(nbytes):
        seconds = time_tree_sum(network, packing, nbytes).seconds
        assert compute_busiest_s(packing, links, nbytes) < seconds <= compute_sum_s(packing, links, nbytes) + 1e-9


def test_a_short_all_reduce_takes_the_tree_of_the_lowest_latency() -> None:
    graph = nx.wheel_graph(7)
    nx.set_edge_attributes(graph, {edge: 0.001 if 0 in edge else 0.1 for edge in graph.edges}, "latency")
    nx.set_edge_attributes(graph, 1e9, "rate")
    assert GraphLinks(to_network(graph)).plan_all_reduce(range(7), 100).seconds == pytest.approx(0.002, rel=0.01)


def test_groups_that_sum_at_once_share_their_edges() -> None:
    links = GraphLinks(to_network(build_barbell(8e3, 0.0)))
    planned = [links.plan_all_reduce(group, 1e5) for group in ([0, 3], [2, 5])]
    assert [links.reserve_sum(each, 0.0) for each in planned] == pytest.approx([100, 200], rel=0.03)


def test_a_gather_sends_each_tensor_once_over_each_edge() -> None:
    network = build_path((100, 1), (100, 1), (100, 1)).network
    nodes = (0, 1, 2, 3)
    assert compute_multicast_s(network, nodes, nodes, 1000) == 30 + 3
    assert compute_multicast_s(network, (1,), nodes, 1000) == 10 + 2


@for_each(graph=[nx.cycle_graph(6), nx.petersen_graph(), build_barbell(), build_backbone(12)], nbytes=[1e3, 1e6])
def test_collectives_take_the_same_time_with_any_numbering(graph: nx.Graph, nbytes: float) -> None:
    nodes = tuple(range(len(graph)))
    networks = [to_network(shuffle_nodes(graph, seed)) for seed in range(3)]
    sums_s = [GraphLinks(network).plan_all_reduce(nodes, nbytes).seconds for network in networks]
    gathers_s = [compute_multicast_s(network, nodes, nodes, nbytes) for network in networks]
    assert sums_s == pytest.approx(sums_s[:1] * 3)
    assert gathers_s == pytest.approx(gathers_s[:1] * 3)
