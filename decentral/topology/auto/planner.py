"""Arranges nodes in groups whose links are alike, from the fastest links to the slowest.

A link costs the seconds of a round trip with 4 MB. At first each node is a cluster. In each level, the links that cost
up to ALIKE times as much as the usual best one between clusters join those to larger ones, and groups are added
until they connect each of these. Single nodes beside a cluster get a pair with one of its members. All other nodes are
dealt into cliques that mix the clusters, in as many layers as it takes. So two sites have a group each, and one of all.
"""

from math import ceil, inf
from typing import NamedTuple

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from decentral.errors import ConfigError
from decentral.topology.auto.plan import Plan, PlannedGroup
from decentral.topology.stochastic_matrices import Floats

Flags = NDArray[np.bool_]
Numbers = NDArray[np.intp]

ALIKE = 4.0
"""Factor within which costs count as alike. In a group a link carries only a share, so it may cost that much more."""
USEFUL_BIT_S = 1e9
"""Faster links count as this: the processor limits streams there."""
WHOLE_GROUP, SMALL_GROUP, ENOUGH_NEIGHBORS = 16, 8, 12
"""Most nodes that form one group, the size of the groups of more, and the neighbors from which no layer is added."""
_BITS, _LEAST_S = 32e6, 1e-3


class Links(NamedTuple):
    """What is known of all pairs: `(n, n)` each, symmetric."""

    rates: Floats  # bits per second; 0 if the two may not talk, NaN if they may and were not measured
    latencies: Floats  # seconds one way
    source: str

    @classmethod
    def of_equal_rates(cls, nodes: int, source: str = "equal links") -> "Links":
        """Return links between all nodes, without a limit."""
        return cls(np.full((nodes, nodes), inf), np.zeros((nodes, nodes)), source)


def arrange_groups(links: Links) -> Plan:
    """Return the plan for some links, the same on any machine.

    Raises:
        ConfigError: they do not connect all nodes.
    """
    planner = _Planner(links)
    while planner.clusters.max() > 0:
        planner.add_level()
    groups = [_describe(members, links) for members in planner.groups or [[0]]]
    plan = Plan(nodes=len(links.rates), groups=groups, source=links.source)
    return plan.model_copy(update={"spares": _choose_spares(plan.build_graph(), planner.costs)})


def _choose_spares(graph: nx.Graph, costs: Floats) -> list[tuple[int, int]]:
    """Return the best links between the neighbors of each node without which the groups would fall apart."""
    blocks, spares = sorted(nx.biconnected_components(graph), key=len, reverse=True), set()
    known = np.where(np.isnan(costs), np.finfo(float).max, costs)
    for node in nx.articulation_points(graph):
        joined, *others = (sorted(block & {*graph[node]}) for block in blocks if node in block)
        for side in others:
            if np.isfinite((between := known[np.ix_(side, joined)]).min()):
                i, j = np.unravel_index(between.argmin(), between.shape)
                spares.add((min(side[i], joined[j]), max(side[i], joined[j])))
    return sorted(spares)


class _Planner:
    def __init__(self, links: Links) -> None:
        with np.errstate(divide="ignore"):
            self.costs = _BITS / np.minimum(links.rates, USEFUL_BIT_S) + 2 * links.latencies
        np.fill_diagonal(self.costs, inf)
        self.groups: list[list[int]] = []
        self.clusters: Numbers = np.arange(len(self.costs))  # what the groups connect, by node
        self._is_linked: Flags = np.zeros(self.costs.shape, bool)
        self._is_hung: Flags = np.zeros(len(self.costs), bool)

    def add_level(self) -> None:
        between = np.where(self.clusters[:, None] != self.clusters, self.costs, inf)
        best = np.full(self.clusters.max() + 1, inf)
        np.fmin.at(best, self.clusters, np.fmin.reduce(between, axis=1))
        if not np.isfinite(best).any():
            self._assume_unmeasured(between)
            return
        usual = np.quantile(best[np.isfinite(best)], 0.25, method="lower")
        joined = _find_components(self._is_linked | (between <= ALIKE * usual))
        for label in range(joined.max() + 1):
            nodes = np.flatnonzero(joined == label)
            if len(np.unique(self.clusters[nodes])) > 1:
                costs = self.costs[np.ix_(nodes, nodes)]
                self._join(nodes, np.where(np.isnan(costs), ALIKE * usual, costs), ALIKE * usual)
        self.clusters = joined

    def _assume_unmeasured(self, between: Floats) -> None:
        if not np.isnan(between).any():
            raise ConfigError(
                f"found no links from node 0 to node {np.flatnonzero(self.clusters)[0]}, also through others; check "
                "firewalls and transport.interface, and the edges of a given graph"
            )
        self.costs[np.isnan(between)] = self.costs[np.isfinite(self.costs)].max(initial=_LEAST_S)

    def _join(self, nodes: Numbers, costs: Floats, most: float) -> None:
        """Add groups until they connect some nodes; `costs` are those between them."""
        labels = self.clusters[nodes]
        is_single = np.bincount(labels)[labels] == 1
        is_hub = ~is_single & ~self._is_hung[nodes]
        for place in np.flatnonzero(is_single) if is_single.sum() <= is_hub.sum() else ():
            if (partners := np.flatnonzero(is_hub & (costs[place] <= most))).size:
                loads = self._is_linked[nodes[partners]].sum(1) + 1
                self._add([nodes[place], nodes[partners[np.argmin(costs[place, partners] * loads)]]])
                self._is_hung[nodes[place]] = True
        reach, is_allowed = 1.0 if is_single.all() else inf, costs <= ALIKE * most
        while True:
            is_linked = self._is_linked[np.ix_(nodes, nodes)]
            parts, is_free = _find_components(is_linked), ~self._is_hung[nodes]
            if parts.max() > 0:  # a node that hangs on another joins a further group only if nothing else helps
                layer = _deal(costs, is_allowed, is_free, parts) or _deal(costs, is_allowed, is_free | True, parts)
            elif reach < len(nodes) and is_linked.sum() < ENOUGH_NEIGHBORS * len(nodes):  # so that they mix fast
                layer = _deal(costs, is_allowed & ~is_linked, is_free, np.arange(len(nodes)))
            else:
                return
            if not layer:
                return
            for places in layer:
                self._add([*nodes[places]])
            reach *= sum(map(len, layer)) / len(layer)

    def _add(self, members: list[np.intp]) -> None:
        self.groups.append(sorted(map(int, members)))
        self._is_linked[np.ix_(members, members)] = True


def _deal(costs: Floats, is_allowed: Flags, is_free: Flags, labels: Numbers) -> list[list[int]]:
    """Deal the free nodes into cliques; each grows by a node of its rarest label, and needs two labels."""
    is_free, count, layer = is_free.copy(), int(is_free.sum()), []
    size = count if count <= WHOLE_GROUP else ceil(count / ceil(count / SMALL_GROUP))
    for seed in np.argsort((is_allowed & is_free).sum(1), kind="stable").tolist():  # those with few links first
        if not is_free[seed]:
            continue
        members, fits, worst = [seed], is_free & is_allowed[seed], costs[seed]
        while len(members) < size and (candidates := np.flatnonzero(fits)).size:
            seen = np.bincount(labels[members], minlength=labels.max() + 1)[labels[candidates]]
            rarest = candidates[seen == seen.min()]
            members.append(chosen := int(rarest[np.argmin(worst[rarest])]))
            fits, worst = fits & is_allowed[chosen], np.maximum(worst, costs[chosen])
        if len({*labels[members]}) > 1:
            is_free[members] = False
            layer.append(members)
    return layer


def _find_components(is_linked: Flags) -> Numbers:
    labels: Numbers = connected_components(csr_array(is_linked), directed=False)[1].astype(np.intp)
    return labels


def _describe(members: list[int], links: Links) -> PlannedGroup:
    pairs = np.triu_indices(len(members), 1)
    rates, latencies = (each[np.ix_(members, members)][pairs] for each in (links.rates, links.latencies))
    rate, latency = np.fmin.reduce(rates, initial=inf), latencies.max(initial=0.0)
    mbit_s, ms = (float(f"{value:.3g}") if 0 < value < inf else None for value in (rate / 1e6, 1e3 * latency))
    return PlannedGroup(nodes=members, mbit_s=mbit_s, ms=ms)
