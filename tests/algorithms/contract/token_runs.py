"""Token methods, in lockstep and on ranks."""

from functools import partial
from typing import Any

import numpy as np
import torch

from decentral.algorithms import TOKEN_METHODS
from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.interface.peer import Peer
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.launch.world import World
from decentral.runtime.state_serialization import pack, unpack
from decentral.topology.topology import Topology
from tests.algorithms.contract import oracle_tokens as oracle
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import LAYOUTS, LOLLIPOP, Quadratics, graph
from tests.algorithms.contract.runs import Run, play, same, sgd, simulate
from tests.algorithms.contract.stepped_rank import build_rank

LR = 0.05
SEED = 0  # of `play`'s peers


def method(name: str, on: str = "social-32", lr: float = LR, **settings: Any) -> TokenMethod:
    """Build a method with letters, unless told otherwise; `test_routes` compares seeded routes with those."""
    return TOKEN_METHODS[name](local=sgd(lr), **{"route": "letters"} | settings).for_topology(graph(on))


def start(problem: Quadratics) -> Matrix:
    return np.repeat(problem.starts()[:1], problem.nodes, axis=0)


def gradients(problem: Quadratics) -> oracle.Gradient:
    """Each node's with its noise, in the order in which the node is asked."""
    asked = [0] * problem.nodes

    def at(node: int, x: oracle.Vector) -> oracle.Vector:
        noise = problem.noise[asked[node], node] if asked[node] < len(problem.noise) else 0.0
        asked[node] += 1
        return problem.A[node] @ (x - problem.b[node]) + noise

    return at


def tokens_of(run: Run) -> list[Token]:
    """All, in order of numbers."""
    held = {number: token for state in run.states.values() for number, token in state.held.items()}
    return [token for _, token in sorted(held.items())]


def walked(algorithm: TokenMethod, visits: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    """(K, T): where each token is before each visit."""
    assert algorithm.chain is not None
    return np.stack([algorithm.chain.simulate_path(SEED, k, visits) for k in range(algorithm.tokens)])


def peers_of(topology: Topology) -> dict[int, Peer]:
    return {n: Peer(n, topology.nodes, partial(topology.row, n), LAYOUTS["one block"]) for n in range(topology.nodes)}


def assert_it_goes_on(algorithm: TokenMethod, rounds: int, at: int, poison: bool = False) -> None:
    """A run on LOLLIPOP that is stopped and goes on from its packed States ends in those of one that never was."""
    problem, peers = Quadratics.draw(5), peers_of(graph(LOLLIPOP))

    def begun() -> dict[int, Any]:
        return {n: algorithm.init(torch.from_numpy(problem.starts()[0].copy()), peers[n]) for n in peers}

    def advance(states: dict[int, Any], rounds: range) -> None:
        driver = LockstepDriver(problem.answers(), poison=poison)
        for round in rounds:
            for peer in peers.values():
                peer.round = round
            driver.advance({n: algorithm.step(states[n], peers[n]) for n in peers}, round)

    whole, half, resumed = begun(), begun(), begun()
    advance(whole, range(rounds))
    advance(half, range(at))
    for node, state in half.items():
        tree, tensors = pack(state, "state")
        unpack(tree, {key: tensor.clone() for key, tensor in tensors.items()}, resumed[node])
    advance(resumed, range(at, rounds))
    assert all(same(whole[node], resumed[node]) for node in whole)


def on_a_rank(world: World, algorithm: TokenMethod, on: str, rounds: int, epoch: int = 1) -> Run:
    """The same rounds of the node of one rank, over its links."""
    topology, problem = graph(on), Quadratics.draw(graph(on).nodes, noisy_rounds=9)
    driver = build_rank(world, topology, problem.gradient(world.rank), run=7, epoch=epoch)
    try:
        return play(algorithm, driver, topology, torch.from_numpy(start(problem)), rounds)
    finally:
        driver.close()


REAL: dict[str, tuple[str, dict[str, Any]]] = {
    "one token": ("mcgd", {"visits": 15}),
    "counts": ("sa-srrw", {"visits": 5, "step_by": "adam"}),
    "one visit": ("walkman", {"visits": 1}),
    "many tokens on few nodes": ("mcgd", {"tokens": 9}),
    "meeting": ("mcgd", {"tokens": 3, "meeting": "average", "kernel": "simple"}),
    "gossip": ("token-gossip", {"tokens": 2}),
    "exchange": ("token-exchange", {"tokens": 3}),
}
ROUNDS = 4


def in_lockstep(algorithm: TokenMethod) -> Run:
    problem = Quadratics.draw(4, noisy_rounds=9)
    return simulate(algorithm, graph("path-4"), problem.answers(), start(problem), ROUNDS)
