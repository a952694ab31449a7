"""Gossip steps outside the turns of a schedule: one symmetric matrix on the links, and its guarantees.

With S the mean of a schedule's matrices and of their transposes, l_2 and l_n its second and last eigenvalues and
rho = max(|l_2|, |l_n|), for any models x_i with mean xbar:

    Xi^2 = 1/n sum_i ||x_i - xbar||^2 <= 1/(2n (1 - l_2)) sum_ij s_ij ||x_i - x_j||^2
    Xi(S^k X) <= rho^k Xi(X), and the mean is preserved

For a static graph with symmetric weights, S is its mixing matrix.
"""

from dataclasses import dataclass

import networkx as nx
from scipy.sparse import csr_array

from decentral.errors import ConfigError
from decentral.topology.analysis.contraction import average_matrices, collect_matrices
from decentral.topology.analysis.distances import diameter
from decentral.topology.analysis.spectrum import EXACT_NODES, spectrum
from decentral.topology.lazy_mixing import EIGENVALUE_TOLERANCE
from decentral.topology.mixing import MixingMatrix
from decentral.topology.topology import Topology


@dataclass(frozen=True, eq=False)
class ExtraGossip:
    """The matrix of such steps on a graph, and its properties."""

    matrix: MixingMatrix  # S, (n, n), symmetric and doubly stochastic
    hops: int  # rounds after which information that every node forwards to all neighbors has reached all nodes
    second: float  # l_2
    rho: float  # bounds the factor by which a step changes the consensus distance

    @classmethod
    def from_topology(cls, graph: Topology) -> "ExtraGossip":
        """Compute S and its properties for a topology whose matrices are doubly stochastic.

        Raises:
            ConfigError: gossip with the mean matrix does not lead to consensus.
        """
        mean = average_matrices(collect_matrices(graph.schedule))
        if mean.kind != "symmetric":
            mean = MixingMatrix(csr_array((mean.sparse + mean.sparse.T) / 2))
        found = spectrum(mean)
        if found.gap < EIGENVALUE_TOLERANCE / graph.nodes:
            raise ConfigError(
                f"gossip with the mean matrix of {graph.name} does not reach consensus (rho = {1 - found.gap:.6f}); "
                "use a connected graph, or topology.scaling: lazy if two sides swap models"
            )
        return cls(mean, _count_hops(mean), found.second, 1 - found.gap)


def _count_hops(matrix: MixingMatrix) -> int:
    """Return the diameter of a matrix's links, or for a large graph a bound: twice the eccentricity of node 0."""
    links = nx.from_scipy_sparse_array(matrix.sparse)
    if len(links) <= EXACT_NODES:
        return diameter(links)
    return 2 * int(nx.eccentricity(links, 0))
