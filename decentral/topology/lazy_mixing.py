"""Lazy mixing, (I+W)/2 in place of W: half of each step, and no eigenvalue of a doubly stochastic matrix below 0."""

from dataclasses import replace

from decentral.errors import ConfigError
from decentral.topology.analysis.spectrum import spectrum
from decentral.topology.scaling import scale_matrix
from decentral.topology.schedule import CyclicSchedule
from decentral.topology.topology import Topology

EIGENVALUE_TOLERANCE = 1e-4
"""Distance at which an eigenvalue counts as equal to a bound; the spectrum of a large matrix is no more accurate."""


def make_lazy(graph: Topology) -> Topology:
    """Return a static topology with (I+W)/2 in place of its mixing matrix W."""
    return replace(graph, schedule=CyclicSchedule((scale_matrix(graph.schedule.matrix(0), "lazy"),)))


def least_eigenvalue(graph: Topology) -> float:
    """Return l_n of a static topology with a symmetric mixing matrix."""
    return spectrum(graph.schedule.matrix(0)).last


def is_stable_for_d2(eigenvalue: float) -> bool:
    """Return whether D2 converges at small learning rates, given the least eigenvalue of the mixing matrix."""
    return eigenvalue >= -1 / 3 - EIGENVALUE_TOLERANCE


def check_static_mixing(graph: Topology, method: str) -> None:
    """Raise ConfigError if the mixing matrix changes from turn to turn; `method` names what needs a static one."""
    if graph.schedule.period != 1:
        raise ConfigError(
            f"the mixing matrix of {graph.name} changes from turn to turn, and {method} needs the same in all turns; "
            "remove the graph schedule, or use gradient-tracking or qg-dsgdm, which support one"
        )
