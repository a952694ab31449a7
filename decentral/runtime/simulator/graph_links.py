"""Times of messages and collectives where the graph is the network. Virtual time and emulated links both use them.

A message between two nodes without an edge is forwarded packet by packet. It takes its share of every edge and uplink
on its path, so it pays all their latencies, and moves at the speed of the slowest or busiest one.

An all-reduce runs along spanning trees, as `tree-allreduce` does: a node sends the messages of a stage once those of
its previous stage have arrived. Of the network's candidates, it takes the trees that are the fastest for its size. An
all-gather or a broadcast sends each node's tensor down the tree of that node's fastest paths.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from math import inf
from typing import NamedTuple

import numpy as np

from decentral.runtime.simulator.lines import SimulatedLine
from decentral.topology.routing import OUTSIDE, GraphNetwork, Segment
from decentral.topology.trees.packing import STAGE_OVERHEAD_S, Packing
from decentral.topology.trees.routes import Routes

_CACHED_PLANS = 256


class TreeSum(NamedTuple):
    """An all-reduce that has the network to itself."""

    seconds: float
    packing: Packing
    loads: dict[Segment, float]  # the bytes that it sends over each edge and uplink


class GraphLinks:
    """The edges and uplinks of a network, with the times at which they are busy.

    Args:
        lines: one for each of the network's `segments`; by default new ones.
    """

    def __init__(self, network: GraphNetwork, lines: Mapping[Segment, SimulatedLine] | None = None) -> None:
        self.network = network
        self.lines = {**(lines or {key: SimulatedLine(rate) for key, rate in network.segments.items()})}
        self._segments: dict[tuple[int, int], list[tuple[Segment, float]]] = {}  # of each pair's path

    def carry(self, sender: int, receiver: int, nbytes: float, at_s: float) -> tuple[float, float]:
        """Reserve the path of a message from `at_s` on; return when its last byte has left, and when it has arrived."""
        if (sender, receiver) not in self._segments:
            self._segments[sender, receiver] = self.network.list_segments(self.network.find_path(sender, receiver))
        first_s = at_s  # when the first byte reaches the next segment, and when the last one does
        last_s = at_s
        path_s = 0.0
        for segment, latency_s in self._segments[sender, receiver]:
            if (line := self.lines.get(segment)) is not None and at_s < inf:
                # Behind a slower segment, the message takes this one as late as possible.
                last_s = line.carry(nbytes, max(first_s, last_s - nbytes / line.bytes_s))
            first_s += latency_s
            last_s += latency_s
            path_s += latency_s
        return last_s - path_s, last_s  # a busy segment holds the sender back, as in TCP

    def plan_all_reduce(self, members: Sequence[int], nbytes: float) -> TreeSum:
        """Return the fastest all-reduce among some nodes, if they have the network to themselves."""
        return _plan_all_reduce(self.network, tuple(members), nbytes)

    def reserve_sum(self, planned: TreeSum, at_s: float, share: float = 1.0) -> float:
        """Reserve the edges for an all-reduce that begins at `at_s`, and return its seconds among the other traffic.

        Args:
            share: of the bytes to reserve, if each member calls this for itself.
        """
        ends_s = [self.lines[key].carry(share * load, at_s) for key, load in planned.loads.items() if key in self.lines]
        return max(planned.seconds, max(ends_s, default=at_s) - at_s)


@lru_cache(_CACHED_PLANS)
def _plan_all_reduce(network: GraphNetwork, members: tuple[int, ...], nbytes: float) -> TreeSum:
    """Time all candidates for the trees of some nodes. Other nodes relay where the members' edges do not suffice."""
    nodes = network.add_relays(members)
    part = network.select(nodes)
    candidates = [time_tree_sum(part, packing, nbytes) for packing in part.list_packings(nbytes)]
    # Real ranks take a little time for each slice, so more slices must gain more than that.
    fastest = min(
        candidates, key=lambda each: each.seconds + STAGE_OVERHEAD_S * each.packing.count_slices(round(nbytes))
    )
    numbers = {OUTSIDE: OUTSIDE} | dict(enumerate(nodes))
    return fastest._replace(loads={(numbers[i], numbers[j]): load for (i, j), load in fastest.loads.items()})


def fit_routes(network: GraphNetwork, routes: Routes, nbytes: float) -> Routes:
    """Choose the trees of `tree-allreduce` for a message: within its own graph, if the network has all those edges."""
    fastest = _plan_all_reduce(network.keep_edges(routes.graph), tuple(range(network.nodes)), nbytes)
    return replace(routes, chosen=fastest.packing)


def time_tree_sum(network: GraphNetwork, packing: Packing, nbytes: float) -> TreeSum:
    """Send the stages of an all-reduce along given trees over an idle network."""
    links = GraphLinks(network)
    loads: dict[Segment, float] = defaultdict(float)
    ready_s = [0.0] * network.nodes
    for stage in _list_stages(packing, nbytes):
        began_s = [*ready_s]
        for (sender, receiver), stage_bytes in stage.items():
            _, arrival_s = links.carry(sender, receiver, stage_bytes, began_s[sender])
            ready_s[receiver] = max(ready_s[receiver], arrival_s)
            for segment, _ in network.list_segments((sender, receiver)):
                loads[segment] += stage_bytes
    return TreeSum(max(ready_s), packing, dict(loads))


def _list_stages(packing: Packing, nbytes: float) -> list[dict[tuple[int, int], float]]:
    """Return for each stage of `packing.py`'s timetable the bytes by sender and receiver."""
    depth = packing.depth
    hops: list[dict[tuple[int, int], float]] = [defaultdict(float) for _ in range(2 * depth)]
    slices = packing.count_slices(round(nbytes))
    for tree, child in np.argwhere(packing.parents >= 0).tolist():
        parent = int(packing.parents[tree, child])
        level = int(packing.depths[tree, child])
        slice_bytes = float(packing.weights[tree]) * nbytes / slices
        hops[depth - level][child, parent] += slice_bytes
        hops[depth + level - 1][parent, child] += slice_bytes
    stages: list[dict[tuple[int, int], float]] = [defaultdict(float) for _ in range(slices + len(hops) - 1)]
    for first in range(slices):
        for stage, hop in zip(stages[first:], hops, strict=False):
            for pair, slice_bytes in hop.items():
                stage[pair] += slice_bytes
    return stages


@lru_cache(_CACHED_PLANS)
def compute_multicast_s(
    network: GraphNetwork, sources: tuple[int, ...], members: tuple[int, ...], nbytes: float
) -> float:
    """Return the seconds in which each source sends `nbytes` to all members, once over each edge that it uses."""
    trees = [[network.find_fastest_path(source, member) for member in members] for source in sources]
    hops = [hop for paths in trees for hop in {hop for path in paths for hop in pairwise(path)}]
    return network.compute_flows_s([path for paths in trees for path in paths], hops, nbytes)
