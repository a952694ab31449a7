"""Which methods may run where, each with the reason that is to blame."""

import networkx as nx
import pytest

from decentral.errors import Notice
from decentral.topology.analysis.compatibility import Compatibility, assess_methods
from decentral.topology.analysis.summary import analyze_topology
from decentral.topology.topology import Topology
from tests.support.combinations import for_each_row

from .topologies import lopsided, named, of, one_peer_exponential, random_matchings


def verdicts(topology: Topology) -> dict[str, Compatibility]:
    return {verdict.method: verdict for verdict in assess_methods(topology, analyze_topology(topology))}


def emptied() -> Topology:
    """Node 0 gives all that it has to node 1, which returns a half in the next turn."""
    turns = [nx.DiGraph(), nx.DiGraph()]
    turns[0].add_weighted_edges_from([(0, 1, 1.0)])
    turns[1].add_weighted_edges_from([(1, 0, 0.5)])
    with pytest.warns(Notice, match="an edge's weight is what its second node applies"):
        return of(turns, "given")


@pytest.mark.parametrize(
    ("topology", "admitted"),
    [
        (named("complete", 8), {"D-SGD", "D2", "CHOCO", "push-sum"}),
        (named("ring", 7), {"D-SGD", "D2", "CHOCO", "push-sum"}),
        (named("ring", 8), {"D-SGD", "D2", "CHOCO", "push-sum"}),
        (named("hypercube", 32), {"D-SGD", "CHOCO", "push-sum"}),
        (named("star", 8), {"D-SGD", "D2", "CHOCO", "push-sum", "RelaySum"}),
        (of([nx.path_graph(1)]), {"D-SGD", "D2", "CHOCO", "push-sum", "RelaySum"}),
        (named("star", 6, schedule="matchings"), {"D-SGD", "CHOCO", "push-sum"}),
        (one_peer_exponential(8), {"D-SGD", "push-sum"}),
        (random_matchings(6), {"D-SGD", "CHOCO", "push-sum"}),
        (lopsided(8), {"push-sum"}),
        (named("double_binary_trees", 8, apart=True), {"D-SGD", "CHOCO", "push-sum", "RelaySum"}),
        (emptied(), set()),
    ],
    ids=[
        "complete",
        "odd ring",
        "even ring",
        "hypercube",
        "star",
        "alone",
        "matchings",
        "directed",
        "drawn",
        "columns",
        "two trees",
        "emptied",
    ],
)
def test_who_may_run(topology: Topology, admitted: set[str]) -> None:
    assert {method for method, verdict in verdicts(topology).items() if verdict.admitted} == admitted


@for_each_row(
    ("topology", "method", "reason"),
    [
        (named("ring", 8), "D2", "its last eigenvalue -0.3333 not below -1/3"),
        (named("hypercube", 32), "D2", "the last eigenvalue -0.6667 is below -1/3; use scaling: lazy"),
        (named("ring", 8, schedule="matchings"), "D2", "the same matrix in every round"),
        (one_peer_exponential(8), "D2", "needs a symmetric mixing matrix, found a doubly stochastic one"),
        (named("star", 6, schedule="matchings"), "CHOCO", "up to 5 models per node"),
        (one_peer_exponential(8), "CHOCO", "needs symmetric mixing matrices"),
        (named("torus", 16), "RelaySum", "found 17 edge"),
        (lopsided(8), "D-SGD", "use push-sum"),
        (lopsided(8), "push-sum", "every node reaches every other"),
        (emptied(), "push-sum", "in turn 0 of x node 0 keeps nothing for itself and receives nothing"),
        (named("star", 8), "RelaySum", "what a node sends reaches all others after 2 rounds"),
        (named("double_binary_trees", 8, apart=True), "RelaySum", "relay-sgd with trees: 2"),
        (named("star", 6, schedule="matchings"), "RelaySum", "turn 0 of star does not connect all nodes"),
        (random_matchings(6), "RelaySum", "resamples its links"),
        (one_peer_exponential(8), "RelaySum", "needs undirected links, found 1 -> 0 alone in turn 0"),
    ],
)
def test_why(topology: Topology, method: str, reason: str) -> None:
    assert reason in verdicts(topology)[method].reason


@pytest.mark.long
def test_a_large_even_ring_is_on_the_bound_too() -> None:
    """Above 2,000 nodes the last eigenvalue is known to 1e-5 only, and must not look as if it were below -1/3."""
    assert verdicts(named("ring", 2500))["D2"].admitted
