"""A topology: the links between nodes, and the mixing weights on them in each turn."""

from dataclasses import dataclass
from functools import cached_property
from zlib import crc32

import networkx as nx
import numpy as np

from decentral.topology.auto.plan import Plan
from decentral.topology.mixing import Row, build_mixing_matrix
from decentral.topology.participation import ParticipationSchedule
from decentral.topology.schedule import CyclicSchedule, TopologySchedule

FINGERPRINT_TURNS = 64
"""Number of turns of a cyclic schedule that the fingerprint covers."""
FINGERPRINT_DRAWS = 3
"""Number of turns of an aperiodic schedule that the fingerprint covers."""


@dataclass(frozen=True, eq=False)
class Topology:
    """The nodes 0..n-1, the links between them, and a schedule of mixing matrices on the links.

    Args:
        name: as the experiment has it.
        graph: the links, undirected: pairs of nodes that communicate in some turn, in one direction or both.
        schedule: the mixing matrix of each turn, which is 0 wherever there is no link.
        participation: the nodes that are present in each round; None for all. `schedule` and `row` are of all nodes.
        plan: the groups whose links these are, if the topology was planned.
    """

    name: str
    graph: nx.Graph
    schedule: TopologySchedule
    participation: ParticipationSchedule | None = None
    plan: Plan | None = None

    @classmethod
    def static(cls, name: str, graph: nx.Graph, weights: str) -> "Topology":
        """Build the topology of a validated graph with one of `mixing.WEIGHTS`, the same in every turn.

        Raises:
            ConfigError: unknown weights, or weights that this graph does not permit.
        """
        return cls(name, graph.to_undirected(), CyclicSchedule((build_mixing_matrix(graph, weights),)))

    @property
    def nodes(self) -> int:
        return len(self.graph)

    @property
    def edges(self) -> tuple[tuple[int, int], ...]:
        """The links as (i, j) with i < j, ascending, without self-loops."""
        return tuple(sorted((min(i, j), max(i, j)) for i, j in self.graph.edges if i != j))

    @cached_property
    def fingerprint(self) -> int:
        """CRC of the first turns' mixing matrices and of the participation, which is the same on all nodes of a run.

        Weights are rounded to four decimals, since processors differ in the last bits of eigenvalues.
        """
        period, checksum = self.schedule.period, self.participation.fingerprint if self.participation else 0
        for turn in range(FINGERPRINT_DRAWS if period is None else min(period, FINGERPRINT_TURNS)):
            matrix = self.schedule.matrix(turn).sparse
            rounded = np.round(matrix.data, 4) + 0.0  # -0.0 and 0.0 are one number
            for part in (matrix.indptr.astype("<i8"), matrix.indices.astype("<i8"), rounded.astype("<f8")):
                checksum = crc32(part.tobytes(), checksum)
        return checksum if self.plan is None else checksum ^ self.plan.fingerprint

    @cached_property
    def directed_graph(self) -> nx.DiGraph:
        """The links in the directions in which they are used; in both without a weight, or without a period."""
        if self.schedule.period is None:
            return self.graph.to_directed()
        graph = nx.empty_graph(self.nodes, nx.DiGraph)
        for turn in range(self.schedule.period):
            used = self.schedule.matrix(turn).sparse.tocoo()
            graph.add_edges_from(zip(used.col.tolist(), used.row.tolist(), strict=True))
        without_weight = nx.difference(self.graph, graph.to_undirected())
        return nx.compose(graph, without_weight.to_directed())

    def row(self, node: int, turn: int = 0) -> Row:
        """Return the row of `node` in the mixing matrix of a turn."""
        return self.schedule.matrix(turn).row(node)

    def neighbors(self, node: int) -> tuple[int, ...]:
        """Return the nodes that `node` communicates with in some turn, ascending, without itself."""
        return tuple(sorted(j for j in self.graph[node] if j != node))
