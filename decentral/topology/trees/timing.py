"""The virtual time of an all-reduce along packed trees, charged stage by stage."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from decentral.topology.trees.loads import compute_loads
from decentral.topology.trees.network import Floats, Integers, TreeNetwork
from decentral.topology.trees.packing import MAX_SLICES, Packing

MAX_CELLS = 2**21
"""Most entries of a table of stages by links that is held at once."""


def compute_sum_s(packing: Packing, network: TreeNetwork, nbytes: int) -> float:
    """Return the virtual seconds of one all-reduce of `nbytes`, with `packing.count_slices(nbytes)` slices.

    A stage lasts as long as its slowest directed link or uplink: the bytes over the bandwidth, plus the latency. The
    latency of an uplink is the largest of the links that use it in that stage.

    Args:
        packing: the trees, which may have been planned for another network.
        network: the links; it must have all edges of the trees.
        nbytes: size of the whole message.
    """
    return compute_sliced_sum_s(packing, network, nbytes, packing.count_slices(nbytes))


def compute_sliced_sum_s(packing: Packing, network: TreeNetwork, nbytes: float, slices: int) -> float:
    """Return the virtual seconds of one all-reduce of `nbytes` whose parts are cut into a given number of slices."""
    if not packing.depth:
        return 0.0
    traffic = _Traffic.of(packing, network)
    stages = slices + 2 * packing.depth - 1
    seconds = np.zeros(stages)
    for links, shares in traffic.tabulate(2 * packing.depth, stages):
        bits = _sum_windows(shares, slices)
        edges = traffic.edges[links]
        latencies = np.where(bits > 0, network.latencies[edges, None], 0.0)
        bits *= 8 * nbytes / slices
        seconds = np.maximum(seconds, (bits / network.rates[edges, None] + latencies).max(axis=0))
        senders, starts = np.unique(traffic.senders[links], return_index=True)
        uplink_s = np.add.reduceat(bits, starts) / network.uplinks[senders, None]
        uplink_s = (uplink_s + np.maximum.reduceat(latencies, starts)).max(axis=0)
        # The way down mirrors the way up: a node receives in a stage what it sends in the mirrored one.
        seconds = np.maximum(seconds, np.maximum(uplink_s, uplink_s[::-1]))
    return float(seconds.sum())


def compute_bit_s(packing: Packing, network: TreeNetwork, slices: int = MAX_SLICES) -> float:
    """Return the virtual seconds for each bit of a message that is so large that latencies do not count."""
    return compute_sliced_sum_s(packing, replace(network, latencies=np.zeros(len(network.edges))), 1 / 8, slices)


def compute_busiest_s(packing: Packing, network: TreeNetwork, nbytes: float) -> float:
    """Return the seconds for which the busiest link or uplink sends in one all-reduce: its time if fully pipelined."""
    return 8 * nbytes * float(compute_loads(network, packing.parents, packing.weights).max())


@dataclass(frozen=True)
class _Traffic:
    """The directed links that trees use, sorted by sender, and the transfers over them, sorted by link."""

    senders: Integers  # (links,)
    edges: Integers  # (links,) index in the network's edges
    links: Integers  # (transfers,)
    hops: Integers  # (transfers,)
    shares: Floats  # (transfers,) of the whole message

    @classmethod
    def of(cls, packing: Packing, network: TreeNetwork) -> Self:
        trees, children = np.nonzero(packing.parents >= 0)
        parents = packing.parents[trees, children]
        depths = packing.depths[trees, children]
        keys = np.concatenate([children * network.nodes + parents, parents * network.nodes + children])
        hops = np.concatenate([packing.depth - depths, packing.depth + depths - 1])
        order = np.argsort(keys, kind="stable")
        keys = keys[order]
        is_first = np.diff(keys, prepend=-1) > 0
        senders, receivers = np.divmod(keys[is_first], network.nodes)
        shares = np.tile(packing.weights[trees], 2)[order]
        return cls(senders, network.find_edges(senders, receivers), is_first.cumsum() - 1, hops[order], shares)

    def tabulate(self, hops: int, stages: int) -> Iterator[tuple[slice, Floats]]:
        """Yield ranges of links, each with all links of its senders, and their (links, hops) shares of the message."""
        cuts = np.unique(np.searchsorted(self.senders, self.senders[:: max(MAX_CELLS // stages, 1)])).tolist()
        for start, stop in zip(cuts, [*cuts[1:], len(self.senders)], strict=True):
            transfers = slice(*np.searchsorted(self.links, [start, stop]))
            cells = (self.links[transfers] - start) * hops + self.hops[transfers]
            shares = np.bincount(cells, self.shares[transfers], (stop - start) * hops)
            yield slice(start, stop), shares.astype(np.float64, copy=False).reshape(-1, hops)


def _sum_windows(shares: Floats, slices: int) -> Floats:
    """Return (links, stages) sums of (links, hops) shares over the hops that each stage has a slice in."""
    totals = np.pad(shares, ((0, 0), (slices, slices - 1))).cumsum(axis=1)
    return np.asarray(totals[:, slices:] - totals[:, :-slices])
