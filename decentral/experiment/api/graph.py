"""`decentral.Graph`: a topology with its mixing matrix, spectrum and picture, for scripts and notebooks."""

from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import prefix_errors_with_key
from decentral.topology import gallery
from decentral.topology.analysis.effective_neighbors import compute_effective_neighbors
from decentral.topology.analysis.summary import TopologyAnalysis, analyze_topology
from decentral.topology.builder import build_from_graph
from decentral.topology.drawing.figures import draw_topology
from decentral.topology.drawing.picture import Picture
from decentral.topology.node_labels import GraphOrTurns, count_nodes, list_turns
from decentral.topology.stochastic_matrices import Floats
from decentral.topology.topology import Topology

DEFAULT_NODES = 8


class Graph:
    """A graph of nodes with its mixing weights and graph schedule.

    Args:
        topology: a name from `decentral topology list`, the path of a graph file, a networkx graph, or a list of
            networkx graphs.
        nodes: number of nodes. The default is the graph's size if that is fixed, and otherwise 8.
        options: keys of the `topology` section: `weights`, `scaling`, `schedule`, and the graph's own options.

    Raises:
        ConfigError: the graph does not exist in this size, or an option is invalid.
    """

    def __init__(self, topology: str | GraphOrTurns | Topology, nodes: int | None = None, **options: Any) -> None:
        self.topology: Topology
        """Links and graph schedule, as training uses them."""
        if isinstance(topology, Topology):
            self.topology = topology
            return
        if nodes is None:
            nodes = _choose_node_count(topology, options)
        is_networkx = bool(list_turns(topology))
        with prefix_errors_with_key():
            checked = validate_sections(nodes=nodes, topology={**options, "name": "graph" if is_networkx else topology})
            if is_networkx:
                self.topology = build_from_graph(topology, checked.topology, checked.nodes)
            else:
                self.topology = gallery.load(checked.topology, checked.nodes, Path())

    @property
    def networkx(self) -> nx.Graph:
        """All links, as an undirected networkx graph."""
        return self.topology.graph

    def matrix(self, turn: int = 0) -> Floats:
        """Return the mixing matrix `(n, n)` of one turn of the graph schedule.

        Row i holds the weights that node i gives to its own model and to its neighbors' models.
        """
        return self.topology.schedule.matrix(turn).to_dense()

    @cached_property
    def eigenvalues(self) -> Floats:
        """Eigenvalues of the first turn's mixing matrix, in descending order of magnitude."""
        W = self.matrix()
        values = np.linalg.eigvalsh(W) if np.array_equal(W, W.T) else np.linalg.eigvals(W)
        return np.asarray(values[np.argsort(-np.abs(values), kind="stable")])

    @cached_property
    def analysis(self) -> TopologyAnalysis:
        """Degrees, diameter, spectral gap and the convergence speed of gossip, over all turns."""
        return analyze_topology(self.topology)

    def effective_neighbors(self, gamma: float = 0.9) -> float | None:
        """Return n_W(gamma), the effective number of neighbors of Vogels et al. 2022; None if gamma is too large.

        Raises:
            ConfigError: the mixing matrix is not doubly stochastic.
        """
        neighbors = compute_effective_neighbors(self.topology).at(gamma)
        return None if neighbors is None else neighbors.mean

    def plot(self, matrix: bool = False) -> Picture:
        """Draw the graph, or its mixing matrix."""
        return draw_topology(self.topology, matrix)

    def __repr__(self) -> str:
        analysis = self.analysis
        size = f"{analysis.nodes} nodes, {analysis.edges} edges"
        return f"Graph {self.topology.name}: {size}, spectral gap {analysis.gap:.3g}"

    def _repr_png_(self) -> Any:
        return self.plot()._repr_png_()


def _choose_node_count(topology: str | GraphOrTurns, options: dict[str, Any]) -> int:
    """Return the size of a graph that has a fixed size, and `DEFAULT_NODES` for any other."""
    if turns := list_turns(topology):
        return count_nodes(turns)
    with suppress(ConfigError):  # loading the graph raises the error again, and then names the key
        section = validate_sections(topology={**options, "name": topology}).topology
        return gallery.count_nodes(section, Path()) or DEFAULT_NODES
    return DEFAULT_NODES
