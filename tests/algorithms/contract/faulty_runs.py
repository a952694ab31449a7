"""Runs in which nodes die, pause and return, and what must hold in them."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import GradientFunction
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology
from tests.algorithms.contract.cases import CASES, Case
from tests.algorithms.contract.mortal_nodes import MortalNodes
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.outages import Outages
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, Quadratics
from tests.algorithms.contract.runs import peer_at, sgd
from tests.algorithms.contract.survival_invariants import Invariants
from tests.topology.topologies import named

SURVIVING = [
    pytest.param(name, case, id=f"{name} {label}".strip())
    for name, cases in CASES.items()
    for label, case in cases.items()
    if ALGORITHMS[name](local=sgd(0.1), **case.settings).survives and case.settings.get("form", "arrived") == "arrived"
    if name != "hierarchical"  # whose members need links that these graphs lack; see tests/algorithms/laws
]


@dataclass(frozen=True)
class Outcome:
    """What the nodes did: models after each round from the last fault on, all gradients (rounds, n, d), who lives."""

    models: np.ndarray[Any, np.dtype[np.float64]]
    gradients: np.ndarray[Any, np.dtype[np.float64]]
    living: list[int]
    lost: Mapping[int, Collection[int]]


def run_with_faults(
    algorithm: Algorithm,
    topology: Topology,
    answers: list[GradientFunction],
    start: Matrix,
    rounds: int,
    deaths: Mapping[int, int],
    layout: Any = LAYOUTS["one block"],
    returns: Mapping[int, int] | None = None,
    cuts: Sequence[tuple[int, int, int]] = (),
    outages: Outages | None = None,
    observe: Callable[[Mapping[int, Any], Mapping[int, Peer], Matrix], None] | None = None,
) -> Outcome:
    """Run all nodes in one process.

    Args:
        deaths: by node, the number of the effect at which it fails, counted over all rounds.
        returns: by node, the round from which it takes part again if it has failed, with a living neighbor's model.
        cuts: links that break before a round: (round, node, neighbor).
        outages: edges that are down for a while, and nodes that skip rounds.
        observe: called before each round with the states of the living, all peers, and the last round's gradients.
    """
    outages = outages or Outages()
    nodes, taken = topology.nodes, np.zeros((rounds, topology.nodes, DIMENSION))

    def recorded(node: int) -> GradientFunction:
        def answer(at: torch.Tensor, *computation: Any) -> Any:
            if computation:
                return answers[node](at, *computation)
            found = answers[node](at)
            taken[peers[node].round, node] += found.gradient.double().numpy()
            return found

        return answer

    neighbors = {node: topology.neighbors(node) for node in range(nodes)}
    driver = MortalNodes([recorded(node) for node in range(nodes)], topology, deaths)
    peers = {node: peer_at(topology, node, layout) for node in range(nodes)}
    for node, peer in peers.items():
        peer.survives, peer.static, peer.lost = True, False, driver.lost_neighbors[node]
        peer.rows = lru_cache(peer.rows)
    states = {node: algorithm.init(torch.tensor(start[node]), peer) for node, peer in peers.items()}
    models = []
    for round in range(rounds):
        for node in (node for node, due in (returns or {}).items() if due == round and node in driver.dead_nodes):
            donors = [other for other in neighbors[node] if other not in driver.dead_nodes]
            if donors:
                driver.link(node, donors)
                states[node] = algorithm.init(torch.tensor(start[node]), peers[node])
                states[node].x.copy_(states[donors[0]].x)
        for _, node, neighbor in (cut for cut in cuts if cut[0] == round):
            driver.cut(node, neighbor)
        outages.begin_round(driver, round)
        for node, peer in peers.items():
            for neighbor in driver.pop_lost_neighbors(node):
                algorithm.forget(states[node], neighbor)
            peer.round = round
            states[node].local.begin_round(round)
        living = [node for node in peers if node not in driver.dead_nodes]
        if observe:
            observe({node: states[node] for node in living}, peers, taken[round - 1])
        stepping = [node for node in living if round not in outages.skipped.get(node, ())]
        driver.advance({i: outages.disturb(algorithm.step(states[i], peers[i]), peers[i]) for i in stepping}, round)
        if round >= LAST_FAULT:
            models.append(np.stack([state.x.double().numpy() for state in states.values()]))
    return Outcome(
        np.stack(models), taken, [node for node in peers if node not in driver.dead_nodes], driver.lost_neighbors
    )


@cache
def draw_graph(seed: int) -> Topology:
    """A connected graph of four to eight nodes."""
    random = np.random.default_rng(seed)
    nodes = int(random.integers(4, 9))
    drawn = nx.gnp_random_graph(nodes, 0.4, seed=seed)
    drawn.add_edges_from(nx.random_labeled_tree(nodes, seed=seed).edges)
    return Topology.static("drawn", validate_graph(drawn, nodes, "drawn"), "metropolis")


@dataclass(frozen=True)
class Faults:
    """Up to a third of the nodes fail, each at one of its first `before` effects; some return, and some links break."""

    deaths: dict[int, int]
    returns: dict[int, int]
    cuts: list[tuple[int, int, int]]

    @classmethod
    def draw(cls, topology: Topology, seed: int, before: int, returns: range) -> "Faults":
        random = np.random.default_rng(seed)
        nodes = random.permutation(topology.nodes)[: random.integers(1, topology.nodes // 3 + 1)].tolist()
        back = [node for node in nodes if random.random() < 0.6]
        edges = [*topology.graph.edges]
        cuts = [(int(random.integers(returns.start)), *edges[random.integers(len(edges))]) for _ in range(2)]
        return cls(
            {node: int(random.integers(before)) for node in nodes},
            {node: int(random.integers(returns.start, returns.stop)) for node in back},
            cuts,
        )


def parts_of(topology: Topology, run: Outcome) -> list[list[int]]:
    """The living nodes that still hear of each other."""
    graph = topology.graph.subgraph(run.living).to_undirected()
    linked = [(i, j) for i, j in graph.edges if i != j and j not in run.lost[i]]
    left: nx.Graph = nx.Graph(linked)
    left.add_nodes_from(run.living)
    return [sorted(part) for part in nx.connected_components(left)]


LAST_FAULT, ROUNDS, LR = 11, 17, 0.05


def check_faults(name: str, case: Case, seed: int) -> None:
    """Run a method with the faults of a seed; two rounds after the last of them, the living are a valid smaller run."""
    topology = case.on(draw_graph(seed))
    problem = Quadratics.draw(topology.nodes)
    start = np.repeat(problem.starts()[:1], problem.nodes, axis=0)
    faults = Faults.draw(topology, seed, before=14, returns=range(6, LAST_FAULT))
    algorithm = ALGORITHMS[name](local=sgd(LR), **case.settings)
    outages, observe = Outages.draw(topology, seed, range(LAST_FAULT)), Invariants(algorithm, topology, LR).check
    run = run_with_faults(
        algorithm,
        topology,
        problem.answers(),
        start,
        ROUNDS,
        faults.deaths,
        case.layout,
        faults.returns,
        faults.cuts,
        outages,
        observe,
    )
    assert {*faults.deaths} >= {*range(topology.nodes)} - {*run.living} >= {*faults.deaths} - {*faults.returns}
    assert np.isfinite(run.models[:, run.living]).all()
    assert all(i in run.lost[j] for i in run.living for j in run.lost[i] if j in run.living)
    if not case.mean or name == "epidemic":  # without a recipient, some are heard less than others
        return
    for part in parts_of(topology, run):
        for round in range(LAST_FAULT + 2, ROUNDS):
            after = round - LAST_FAULT
            moved = run.models[after, part].mean(axis=0) - run.models[after - 1, part].mean(axis=0)
            np.testing.assert_allclose(moved, -LR * run.gradients[round, part].mean(axis=0), atol=1e-11)


def check_optimum_of_survivors(name: str, case: Case) -> None:
    """Node 4 fails for good, node 1 returns, and others skip rounds."""
    topology, problem = case.on(named("complete", 5)), Quadratics.draw(5).well_conditioned()
    settings = {} if name == "lead" else case.settings  # its case can diverge without any fault
    algorithm = ALGORITHMS[name](local=sgd(LR if name == "relay-sgd" else 0.02), **settings)  # late models slow it
    start, outages = np.zeros((5, DIMENSION)), Outages.draw(topology, 0, range(30, 50))
    run = run_with_faults(
        algorithm, topology, problem.answers(), start, 320, {4: 21, 1: 14}, returns={1: 20}, outages=outages
    )
    optimum = replace(problem, A=problem.A[:4], b=problem.b[:4]).optimum
    assert run.living == [0, 1, 2, 3]
    assert np.abs(run.models[-1, :4] - optimum).max() < 1e-4 * np.abs(problem.optimum - optimum).max()
