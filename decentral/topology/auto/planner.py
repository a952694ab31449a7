"""Arranges nodes in groups whose links are alike, from the fastest links to the slowest.

A link costs the seconds of a round trip with 4 MB. At first each node is a cluster. In each level, the links that cost
up to ALIKE times as much as the usual best one between clusters join those to larger ones, and groups are added
until they connect each of these. Single nodes beside a cluster get a pair with one of its members. All other nodes are
dealt into cliques that mix the clusters, in as many layers as it takes. So two sites have a group each, and one of all.
A node that no such clique takes gets a pair across, since each slow link that is used adds to what the others carry.

In a small job whose links are all known, that is repeated with other factors and sizes, and `drift` compares the plans.
"""

from itertools import product
from math import ceil, inf
from typing import NamedTuple

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from decentral.errors import ConfigError
from decentral.topology.auto.drift import estimate_drift_s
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
VARIANTS = [*product((2.0, 4.0, 8.0, 16.0, 1e3), (WHOLE_GROUP, 4, 2))]
"""Other values of ALIKE and WHOLE_GROUP."""
CLEARLY_LESS = 0.6
"""Share of the first plan's drift below which another replaces it; the estimate flatters pairs."""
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
    groups, costs = find_groups(links), _compute_costs(links)
    if 2 < len(costs) <= WHOLE_GROUP and not np.isnan(costs).any():
        variants = [find_groups(links, *variant) for variant in VARIANTS]
        drifts = [float(f"{estimate_drift_s(each, costs):.3g}") for each in (groups, *variants)]
        if min(drifts) < CLEARLY_LESS * drifts[0]:
            groups = variants[drifts.index(min(drifts)) - 1]
    plan = Plan(nodes=len(costs), groups=[_describe(members, links) for members in groups], source=links.source)
    return plan.model_copy(update={"spares": _choose_spares(plan.build_graph(), costs)})


def find_groups(links: Links, alike: float = ALIKE, largest: int = WHOLE_GROUP) -> list[list[int]]:
    """Return the groups of all levels, with these values for ALIKE and WHOLE_GROUP."""
    planner = _Planner(_compute_costs(links), alike, largest)
    while planner.clusters.max() > 0:
        planner.add_level()
    return planner.groups or [[0]]


def _compute_costs(links: Links) -> Floats:
    with np.errstate(divide="ignore"):
        costs = _BITS / np.minimum(links.rates, USEFUL_BIT_S) + 2 * links.latencies
    np.fill_diagonal(costs, inf)
    return costs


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
    def __init__(self, costs: Floats, alike: float, largest: int) -> None:
        self.costs, self._alike, self._largest = costs, alike, largest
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
        joined = _find_components(self._is_linked | (between <= self._alike * usual))
        for label in range(joined.max() + 1):
            nodes = np.flatnonzero(joined == label)
            if len(np.unique(self.clusters[nodes])) > 1:
                costs = self.costs[np.ix_(nodes, nodes)]
                self._join(nodes, np.where(np.isnan(costs), self._alike * usual, costs), self._alike * usual)
        self.clusters = joined

    def _assume_unmeasured(self, between: Floats) -> None:
        if not np.isnan(between).any():
            raise ConfigError(
                f"found no links from node 0 to node {np.flatnonzero(self.clusters)[0]}, direct or through other "
                "nodes; check firewalls and transport.interface, and the edges of a given graph"
            )
        self.costs[np.isnan(between)] = self.costs[np.isfinite(self.costs)].max(initial=_LEAST_S)

    def _join(self, nodes: Numbers, costs: Floats, most: float) -> None:
        """Add groups until they connect some nodes; `costs` are those between them."""
        labels, first = self.clusters[nodes], len(self.groups)
        is_single = np.bincount(labels)[labels] == 1
        is_hub = ~is_single & ~self._is_hung[nodes]
        for place in np.flatnonzero(is_single) if is_single.sum() <= is_hub.sum() else ():
            self._is_hung[nodes[place]] = self._pair(nodes, place, costs[place], is_hub & (costs[place] <= most))
        self._add_layers(nodes, costs, costs <= self._alike * most, 1.0 if is_single.all() else inf)
        added = [{*group} for group in self.groups[first:]]
        self.groups[first:] = [sorted(group) for group in added if not any(group < other for other in added)]
        is_free = ~self._is_hung[nodes]
        for place in np.flatnonzero(is_free & ~np.isin(nodes, [*set().union(*added)])):
            has_room = self._is_linked[nodes].sum(1) <= ENOUGH_NEIGHBORS
            is_across = (labels != labels[place]) & (costs[place] <= most)
            self._pair(nodes, place, costs[place], is_free & has_room & is_across)

    def _pair(self, nodes: Numbers, place: np.intp, costs: Floats, is_partner: Flags) -> bool:
        """Add a pair of a node and the partner with the best link and the fewest others; False if there is none."""
        if not (partners := np.flatnonzero(is_partner)).size:
            return False
        loads = self._is_linked[nodes[partners]].sum(1) + 1
        self._add([nodes[place], nodes[partners[np.argmin(costs[partners] * loads)]]])
        return True

    def _add_layers(self, nodes: Numbers, costs: Floats, is_allowed: Flags, reach: float) -> None:
        """Add cliques until they connect the nodes, and a model gets from each to all, if it begins with `reach`."""
        while True:
            is_linked = self._is_linked[np.ix_(nodes, nodes)]
            parts, is_free = _find_components(is_linked), ~self._is_hung[nodes]
            if parts.max() > 0:  # a node that hangs on another joins a further group only if nothing else helps
                layer = self._deal(costs, is_allowed, is_free, parts) or self._deal(
                    costs, is_allowed, is_free | True, parts
                )
            elif reach < len(nodes) and is_linked.sum() < ENOUGH_NEIGHBORS * len(nodes):  # so that they mix fast
                layer = self._deal(costs, is_allowed & ~is_linked, is_free, np.arange(len(nodes)))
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

    def _deal(self, costs: Floats, is_allowed: Flags, is_free: Flags, labels: Numbers) -> list[list[int]]:
        """Deal the free nodes into cliques; each grows by a node of its rarest label, and needs two labels."""
        is_free, count, layer = is_free.copy(), int(is_free.sum()), []
        size = count if count <= self._largest else ceil(count / ceil(count / min(self._largest, SMALL_GROUP)))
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
