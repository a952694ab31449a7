"""Summary of a topology: degrees, distances, the spectrum of its mixing matrix, and the speed of gossip.

With eigenvalues 1 = l_1 > l_2 >= ... >= l_n > -1, one gossip step shrinks the distance to the mean at least by the
factor rho = max(|l_2|, |l_n|); gap = 1 - rho is the quantity of convergence theorems. contraction.py defines rho for
directed and time-varying W.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from math import isfinite
from typing import Any

from decentral.topology.analysis.contraction import (
    average_matrices,
    centered_product,
    collect_matrices,
    compute_contraction,
)
from decentral.topology.analysis.distances import diameter
from decentral.topology.analysis.spectrum import EXACT_NODES, largest_singular_value, second_modulus, spectrum
from decentral.topology.mixing import MixingMatrix
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


@dataclass(frozen=True)
class TopologyAnalysis:
    """Numbers of a topology that `explain` and `topology show` print.

    The diameter is in hops. `l2` and `ln` are eigenvalues of the mean matrix over the turns; if it is not symmetric,
    they are None and `second_modulus` and `second_singular_value` replace them. `gap` is 1 - rho per turn, and `gap_of`
    says what rho is. `rounds_to_e`, `_halve` and `_thousandth` are the gossip steps that shrink the distance of all
    nodes to their mean to 1/e, 1/2 and 1/1000 in the worst case, or infinite.
    """

    nodes: int
    edges: int
    degree_min: int
    degree_max: int
    degree_mean: float
    diameter: int
    diameter_exact: bool  # False: the diameter is a lower bound
    mixing: MatrixKind  # of all turns' matrices
    period: int | None  # None: aperiodic
    l2: float | None
    ln: float | None
    second_modulus: float | None
    second_singular_value: float | None
    gap: float
    gap_of: str
    rounds_to_e: float
    rounds_to_halve: float
    rounds_to_thousandth: float
    rounds_exact: bool  # False: derived from rho

    def as_dict(self) -> dict[str, Any]:
        """Return the fields for JSON, with None for infinity."""
        return replace_nonfinite(asdict(self))


def replace_nonfinite(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return fields with None for numbers that are not finite, which JSON does not have."""
    return {key: None if isinstance(value, float) and not isfinite(value) else value for key, value in fields.items()}


def analyze_topology(topology: Topology) -> TopologyAnalysis:
    """Analyze a topology."""
    degrees = [degree - 2 * topology.graph.has_edge(node, node) for node, degree in topology.graph.degree]
    turns = collect_matrices(topology.schedule)
    contraction = compute_contraction(topology.schedule, turns)
    second, last, modulus, singular = _compute_spectrum(topology, turns)
    to_e, to_halve, to_thousandth = contraction.rounds
    return TopologyAnalysis(
        nodes=topology.nodes,
        edges=sum(degrees) // 2,
        degree_min=min(degrees),
        degree_max=max(degrees),
        degree_mean=sum(degrees) / topology.nodes,
        diameter=diameter(topology.graph),
        diameter_exact=topology.nodes <= EXACT_NODES,
        mixing=topology.schedule.kind,
        period=topology.schedule.period,
        l2=second,
        ln=last,
        second_modulus=modulus,
        second_singular_value=singular,
        gap=contraction.gap,
        gap_of=contraction.meaning,
        rounds_to_e=to_e,
        rounds_to_halve=to_halve,
        rounds_to_thousandth=to_thousandth,
        rounds_exact=contraction.exact,
    )


def mean_matrix_and_gap(topology: Topology) -> tuple[MixingMatrix, float]:
    """Return the mean matrix over the turns of a schedule, and the gap per turn."""
    turns = collect_matrices(topology.schedule)
    return average_matrices(turns), compute_contraction(topology.schedule, turns, count_rounds=False).gap


def _compute_spectrum(
    topology: Topology, turns: Sequence[MixingMatrix]
) -> tuple[float | None, float | None, float | None, float | None]:
    """Return l_2 and l_n of the mean matrix, else its second modulus and, if doubly stochastic, singular value."""
    mean = average_matrices(turns)
    if topology.schedule.kind == "symmetric" or mean.kind == "symmetric":
        found = spectrum(mean)
        return found.second, found.last, None, None
    centered = centered_product([mean])
    keeps_mean = mean.kind == "doubly-stochastic"
    singular = largest_singular_value(centered, int(mean.sparse.nnz)).value if keeps_mean else None
    return None, None, second_modulus(centered), singular
