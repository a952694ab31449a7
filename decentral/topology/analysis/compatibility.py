"""Compatibility of methods with a topology, by what their theory requires of the mixing matrix."""

from collections.abc import Callable
from dataclasses import dataclass

from decentral.errors import ConfigError
from decentral.topology.analysis.summary import TopologyAnalysis
from decentral.topology.lazy_mixing import is_stable_for_d2
from decentral.topology.sum_conditions import check_push_sum, check_relay_sum
from decentral.topology.topology import Topology


@dataclass(frozen=True)
class Compatibility:
    """Whether a method can run on a topology, and why; if it cannot, also what to do."""

    method: str
    admitted: bool
    reason: str


def assess_methods(topology: Topology, analysis: TopologyAnalysis) -> list[Compatibility]:
    """Assess plain gossip, D2, CHOCO, push-sum and RelaySum on a topology, given its analysis."""
    assessments = {"D-SGD": _assess_gossip, "D2": _assess_d2, "CHOCO": _assess_choco}
    compatibilities = [Compatibility(method, *assess(analysis)) for method, assess in assessments.items()]
    compatibilities.append(_assess_by_check("push-sum", check_push_sum, topology, _explain_push_sum(analysis)))
    compatibilities.append(_assess_by_check("RelaySum", check_relay_sum, topology, _explain_relay_sum(analysis)))
    return compatibilities


def _assess_by_check(method: str, check: Callable[[Topology], None], topology: Topology, reason: str) -> Compatibility:
    """Assess a method by the same check that the method itself makes before it runs."""
    try:
        check(topology)
    except ConfigError as error:
        return Compatibility(method, False, str(error))
    return Compatibility(method, True, reason)


def _assess_gossip(analysis: TopologyAnalysis) -> tuple[bool, str]:
    if analysis.mixing == "column-stochastic":
        return False, "the rows of the mixing matrix do not sum to 1, so gossip would drift off the mean; use push-sum"
    return True, f"the mixing matrix is {_describe_mixing(analysis)}, so gossip preserves the mean"


def _assess_d2(analysis: TopologyAnalysis) -> tuple[bool, str]:
    """Tang et al. 2018 (arXiv:1803.07068), assumption 1; its bound of -1/3 itself is admitted too."""
    if analysis.mixing != "symmetric":
        return False, f"it needs a symmetric mixing matrix, found a {_describe_mixing(analysis)} one"
    if analysis.period != 1:
        return False, "it needs the same matrix in every round: the difference that it stores is valid for one W"
    assert analysis.ln is not None
    if not is_stable_for_d2(analysis.ln):
        return False, f"the last eigenvalue {analysis.ln:.4f} is below -1/3; use scaling: lazy, (I + W)/2"
    return True, f"the mixing matrix is symmetric, its last eigenvalue {analysis.ln:z.4f} not below -1/3"


def _assess_choco(analysis: TopologyAnalysis) -> tuple[bool, str]:
    """Koloskova, Stich and Jaggi 2019 (arXiv:1902.00340); the memory-efficient form requires a fixed W."""
    if analysis.mixing != "symmetric":
        return False, f"it needs symmetric mixing matrices, found {_describe_mixing(analysis)} ones"
    if analysis.period == 1:
        return True, "the mixing matrix is symmetric and fixed: one sum over the neighbors' public copies is kept"
    copies = analysis.degree_max
    return True, f"the weights change, so a public copy of each neighbor is kept: up to {copies} models per node"


def _explain_push_sum(analysis: TopologyAnalysis) -> str:
    """Assran et al. 2019 (arXiv:1811.10792); a validated graph is strongly connected."""
    if analysis.mixing == "column-stochastic":
        return "the columns of the mixing matrix sum to 1 and every node reaches every other"
    return "no benefit: the rows sum to 1 too, so its weights stay 1 and it is plain gossip"


def _explain_relay_sum(analysis: TopologyAnalysis) -> str:
    """Vogels et al. 2021 (arXiv:2110.04175)."""
    if analysis.period == 1:
        return f"the graph is a tree; what a node sends reaches all others after {analysis.diameter} rounds"
    return f"each turn is a tree; relay-sgd with trees: {analysis.period} relays a part of the model along each"


def _describe_mixing(analysis: TopologyAnalysis) -> str:
    return analysis.mixing.replace("-", " ")
