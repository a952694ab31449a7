"""Markov chain of a random walk on a whole graph: the constants of every node, and simulation of whole paths."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import log
from typing import Literal

import networkx as nx
import numpy as np

from decentral.errors import ConfigError, suggest_name
from decentral.topology.schedule import TopologySchedule
from decentral.topology.topology import Topology
from decentral.topology.walks import walk_steps
from decentral.topology.walks.random_walk import KERNELS, Neighborhood, Walk, derive_path_key
from decentral.topology.walks.walk_steps import Floats, Integers

TOLERANCE = 1e-9
"""Largest relative difference at which a target counts as proportional to the degrees."""

_LOG_LAZINESS = log(0.5)
"""On a changing graph, a hop is accepted half as often. On matchings it would else always be, along one fixed cycle."""

Target = Literal["uniform", "degree"] | Sequence[float] | Floats


@dataclass(frozen=True, eq=False)
class Chain:
    """A walk on a graph with a target. Node i's arcs are the entries `starts[i]:starts[i + 1]` of the arrays `(A,)`."""

    walk: Walk
    target: Floats  # (n,) mu, the limit of the shares of visits; it sums to 1
    starts: Integers  # (n + 1,)
    neighbors: Integers  # (A,) ascending at each node
    widths: Floats  # (A,) w_ij
    log_rates: Floats  # (A,) log r_ij
    turns: TopologySchedule | None = field(default=None, repr=False)  # if each has only some of these edges

    @property
    def n(self) -> int:
        return len(self.target)

    @cached_property
    def log_target(self) -> Floats:
        """`(n,)` log (n mu_i), which is zero everywhere for a uniform target."""
        return np.log(self.n * self.target)

    def neighbors_of(self, node: int) -> list[int]:
        """Return the neighbors of a node, ascending."""
        own: list[int] = self.neighbors[self.starts[node] : self.starts[node + 1]].tolist()
        return own

    def find_components(self, among: Collection[int]) -> list[list[int]]:
        """Return the connected components of the subgraph of some nodes, each ascending."""
        subgraph = nx.from_dict_of_lists({i: [j for j in self.neighbors_of(i) if j in among] for i in among})
        return sorted(sorted(component) for component in nx.connected_components(subgraph))

    def initial_counts(self) -> Floats:
        """Return x before the first visit, `(n,)`: fake visits in the proportions of the target, so that K[x] = P."""
        return np.asarray(self.walk.fake_visits * self.n * self.target)

    def neighborhood(self, node: int, turn: int = 0) -> Neighborhood:
        """Return the constants of the walk at `node` in a turn.

        A changing graph has the Metropolis kernel of the turn's own edges and degrees, so each turn keeps the target.
        """
        if self.turns is None:
            own = slice(self.starts[node], self.starts[node + 1])
            neighbors, widths, log_rates = self.neighbors[own], self.widths[own], self.log_rates[own]
        else:
            matrix = self.turns.matrix(turn)
            neighbors = np.array(matrix.row(node).to, dtype=np.int64)
            degree_ratios = np.array([len(neighbors) / len(matrix.row(j).to) for j in neighbors.tolist()])
            log_ratios = self.log_target[neighbors] - self.log_target[node] + np.log(degree_ratios)
            widths, log_rates = np.ones(len(neighbors)), np.minimum(log_ratios, 0.0) + _LOG_LAZINESS
        log_target = np.append(self.log_target[neighbors], self.log_target[node])
        return Neighborhood(self.walk, node, neighbors, widths, log_rates, log_target)

    def simulate_path(self, seed: int, token: int, visits: int) -> Integers:
        """Return the nodes `(visits,)` that a token visits if it starts with the initial counts."""
        path, kind = np.empty(visits, dtype=np.int64), KERNELS[self.walk.kernel].kind
        arcs = (self.starts, self.neighbors, self.widths, self.log_rates)
        walk_steps.simulate_path(
            kind, self.walk.alpha, *arcs, self.log_target, self.initial_counts(), derive_path_key(seed, token), path
        )
        return path


def build_chain(graph: nx.Graph, walk: Walk, target: Target | None = None) -> Chain:
    """Build the chain of a walk on a graph.

    Args:
        graph: undirected and connected, its nodes 0..n-1. Self-loops are ignored, and so is an edge's `weight`, by
            default 1, unless the kernel is `weighted`.
        target: the share of visits of each node, up to a factor; "degree" (for `weighted`, the sum of the edges'
            weights) or "uniform", by default that of the kernel.

    Raises:
        ConfigError: the graph is directed or disconnected, or the target is not n numbers above 0, or not possible with
            the kernel.
    """
    starts, neighbors, widths = _arcs(graph, weighted=walk.kernel == "weighted")
    strengths = np.add.reduceat(widths, starts[:-1]) if len(widths) else np.ones(1)
    target_weights = _read_target(KERNELS[walk.kernel].default_target if target is None else target, strengths)
    shares = target_weights / strengths
    if not KERNELS[walk.kernel].any_target and np.ptp(shares) > TOLERANCE * shares.max():
        raise ConfigError(
            f"kernel {walk.kernel} visits nodes in proportion to their degrees and cannot have another target; use "
            "kernel metropolis, srrw or hdt"
        )
    log_shares = np.log(shares)
    log_rates = log_shares[neighbors] - np.repeat(log_shares, np.diff(starts))
    return Chain(walk, target_weights / target_weights.sum(), starts, neighbors, widths, log_rates)


def build_token_chain(topology: Topology, walk: Walk, target: Target | None = None) -> Chain:
    """Build the chain of a run's tokens, which follow the edges of each turn; the arguments are as in `build_chain`.

    Raises:
        ConfigError: as there and in `build_walk_graph`, or the walk has no form for this changing graph.
    """
    chain = build_chain(build_walk_graph(topology, walk.kernel), walk, target)
    if topology.schedule.period == 1:
        return chain
    if topology.schedule.kind != "symmetric":
        raise ConfigError(
            f"{topology.name} has turns whose mixing matrix is not symmetric, as with one-way links; a walk needs both "
            "directions of an edge in the same turn, such as schedule: matchings"
        )
    if walk.requires == "previous node":
        raise ConfigError(
            f"kernel {walk.kernel} has no target on {topology.name}, which changes; use kernel metropolis"
        )
    return replace(chain, turns=topology.schedule)


def build_walk_graph(topology: Topology, kernel: str) -> nx.Graph:
    """Return the graph on which a token walks; for the kernel `weighted`, its edges have the mixing weights.

    Raises:
        ConfigError: an edge leads one way only, or the kernel needs weights that change with the turn or the direction.
    """
    name, weighted = topology.name, kernel == "weighted"
    if topology.schedule.period != 1:
        if weighted:
            raise ConfigError(
                f"kernel weighted needs one mixing matrix, and that of {name} changes from turn to turn; use a graph "
                "without a schedule, or kernel simple"
            )
        return topology.graph
    matrix = topology.schedule.matrix(0)
    if one_way_links := matrix.list_one_way_links():
        low, high = min(sorted(link) for link in one_way_links)
        edge = f"{low}-{high}"
        raise ConfigError(f"{name} is directed, with the edge {edge} one way only; walks need an undirected graph")
    if not weighted:
        return topology.graph
    if topology.schedule.kind != "symmetric":
        raise ConfigError(
            f"kernel weighted needs equal weights in both directions of an edge, which {name} does not have; use "
            "weights: metropolis, or kernel simple"
        )
    graph, entries = topology.graph.copy(), matrix.sparse.tocoo()
    graph.add_weighted_edges_from(zip(entries.row.tolist(), entries.col.tolist(), entries.data.tolist(), strict=True))
    return graph


def _arcs(graph: nx.Graph, weighted: bool) -> tuple[Integers, Integers, Floats]:
    """Return `starts`, `neighbors` and `widths` of a `Chain`."""
    if graph.is_directed():
        raise ConfigError("a walk goes both ways along an edge and needs an undirected graph, found a directed one")
    if sorted(graph) != list(range(len(graph))) or not len(graph):
        raise ConfigError("a walk needs a graph with the nodes 0..n-1")
    if not nx.is_connected(graph):
        parts = nx.number_connected_components(graph)
        raise ConfigError(f"a walk needs a connected graph, found one of {parts} components; add edges between them")
    arcs = sorted((i, j) for a, b in graph.edges if a != b for i, j in ((a, b), (b, a)))
    widths = np.array([graph.edges[arc].get("weight", 1.0) if weighted else 1.0 for arc in arcs], dtype=np.float64)
    valid = np.isfinite(widths) & (widths > 0)
    if not valid.all():
        i, j = arcs[int((~valid).argmax())]
        raise ConfigError(f"edge {i}-{j} has weight {graph.edges[i, j]['weight']}; a walk needs finite ones above 0")
    ends = np.array(arcs, dtype=np.int64).reshape(-1, 2)
    starts = np.concatenate([[0], np.bincount(ends[:, 0], minlength=len(graph)).cumsum()])
    return starts, np.ascontiguousarray(ends[:, 1]), widths


def _read_target(target: Target, strengths: Floats) -> Floats:
    """Return the target as given, `(n,)`, not yet normalized."""
    if isinstance(target, str):
        if target not in ("uniform", "degree"):
            raise ConfigError(f"unknown target {target!r}{suggest_name(target, ('uniform', 'degree'))}")
        return strengths if target == "degree" else np.ones(len(strengths))
    weights = np.asarray(target, dtype=np.float64)
    if weights.shape != strengths.shape:
        raise ConfigError(f"the target has {weights.size} numbers for {len(strengths)} nodes; required: one per node")
    valid = np.isfinite(weights) & (weights > 0)
    if not valid.all():
        node = int((~valid).argmax())
        raise ConfigError(
            f"the target of node {node} is {weights[node]:g}; required: a finite number above 0, since a walk must "
            "visit every node"
        )
    return weights
